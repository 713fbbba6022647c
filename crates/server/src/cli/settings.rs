//! `outrigger config`: the settings that a cluster keeps in its catalog.
//!
//! An unknown name is refused before the coordinator is asked, with the closest known one.

use clap::Args;
use outrigger_cluster::admin::{ClusterState, Request};
use outrigger_cluster::settings::{MANUAL_REJOIN, SETTINGS, Setting, check, find};
use outrigger_node::config::closest;
use outrigger_node::process;

use super::admin_client::AdminClient;
use super::page::{Cell, Label, Page, Row};
use super::state::tables::setting;
use crate::{Error, Verdict};

const COLUMNS: &[Label] =
    &[("Name", "name"), ("Value", "value"), ("Default", "default"), ("Meaning", "meaning")];

#[derive(Debug, Args)]
pub(super) struct Settings {
    /// Change a setting, then show all of them; `manual` stands for the highest value
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_assignment)]
    set: Vec<(String, u64)>,
    #[command(flatten)]
    client: AdminClient,
}

fn parse_assignment(text: &str) -> Result<(String, u64), String> {
    let (name, value) = text.split_once('=').ok_or("give NAME=VALUE")?;
    let (name, value) = (name.trim(), value.trim());
    if find(name).is_none() {
        let names = SETTINGS.iter().map(|setting| setting.name);
        let hint =
            closest(name, names).map_or(String::new(), |one| format!("; did you mean {one}?"));
        return Err(format!("there is no setting {name:?}{hint}"));
    }
    let value = match value {
        "manual" => MANUAL_REJOIN,
        number => number.parse().map_err(|_| format!("{number:?} is not a whole number"))?,
    };
    check(name, value)?;
    Ok((name.to_owned(), value))
}

impl Settings {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let state = process::runtime()?.block_on(async {
            for (key, value) in &self.set {
                let request = Request::Set { key: key.clone(), value: *value };
                self.client.execute(&request).await?;
            }
            self.client.state().await
        })?;
        page(&state).print(self.client.json)?;
        Ok(Verdict::Good)
    }
}

fn page(state: &ClusterState) -> Page {
    let value = |value: u64| match value {
        MANUAL_REJOIN => Cell::from("manual"),
        value => value.into(),
    };
    let row = |one: &Setting| {
        Row::new([
            one.name.into(),
            value(setting(state, one.name)),
            value(one.default),
            one.meaning.split_whitespace().collect::<Vec<_>>().join(" ").into(),
        ])
    };
    let mut page = Page::default();
    page.rows("settings", "", COLUMNS, SETTINGS.iter().map(row).collect());
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_setting_suggests_the_closest_name() {
        let error = parse_assignment("fts_probe_intervall_ms=5").unwrap_err();
        assert!(error.contains("did you mean fts_probe_interval_ms?"), "{error}");
        assert!(parse_assignment("fts_probe_interval_ms").is_err());
        assert!(parse_assignment("fts_probe_interval_ms=soon").is_err());
        assert!(parse_assignment("fts_probe_interval_ms=1").is_err(), "out of its range");
    }

    #[test]
    fn manual_stands_for_the_maximum() {
        assert_eq!(
            parse_assignment("auto_rejoin_ms=manual"),
            Ok(("auto_rejoin_ms".to_owned(), MANUAL_REJOIN))
        );
    }
}
