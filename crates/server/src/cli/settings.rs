//! `outrigger config`: the settings that a cluster keeps in its catalog.
//!
//! An unknown name is refused before the coordinator is asked, with the closest known one.

use clap::Args;
use outrigger_cluster::internals::admin::{ClusterState, Request};
use outrigger_cluster::internals::{LAYOUT, settings_table};
use outrigger_node::internals::settings::Setting;

use super::admin_client::{AdminClient, DryRun};
use super::page::{Cell, Label, Page, Row, UNTITLED};
use crate::{Error, Verdict};

const COLUMNS: &[Label] =
    &[("Name", "name"), ("Value", "value"), ("Default", "default"), ("Meaning", "meaning")];

#[derive(Debug, Args)]
pub(super) struct Settings {
    /// Change a setting; can be repeated. Instances read theirs when they start
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_assignment)]
    set: Vec<(String, u64)>,
    #[command(flatten)]
    dry_run: DryRun,
    #[command(flatten)]
    client: AdminClient,
}

fn parse_assignment(text: &str) -> Result<(String, u64), String> {
    let (name, value) = text.split_once('=').ok_or("give NAME=VALUE")?;
    let name = name.trim();
    let value = value.trim();
    let setting = Setting::find(settings_table(), name).map_err(|error| error.to_string())?;
    let value = setting.parse(value).map_err(|error| error.to_string())?;
    Ok((name.to_owned(), value))
}

impl Settings {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let changed: Vec<_> = self.set.iter().map(|(name, _)| name.clone()).collect();
        let requests = self.set.into_iter().map(|(key, value)| Request::Set { key, value });
        self.dry_run
            .stop(&self.client, requests.clone().filter_map(|request| request.change()))
            .await?;
        for request in requests {
            self.client.execute(&request).await?;
        }

        let state = self.client.state().await?;
        page(&state, &changed).print(self.client.json)?;
        Ok(Verdict::Good)
    }
}

/// Shows the settings with these names, or all of them if there are none.
fn page(state: &ClusterState, names: &[String]) -> Page {
    let cell = |setting: &Setting, number| {
        let text = setting.text(number);
        match text.parse::<u64>() {
            Ok(number) => Cell::from(number),
            Err(_) => Cell::from(text),
        }
    };
    let row = |setting: &Setting| {
        let value = match state.settings.get(setting.name).copied() {
            None if LAYOUT.contains(&setting.name) => "not recorded".into(),
            number => cell(setting, number.unwrap_or(setting.default)),
        };
        Row::new([
            setting.name.into(),
            value,
            cell(setting, setting.default),
            setting.meaning.into(),
        ])
    };

    let is_shown =
        |setting: &&Setting| names.is_empty() || names.iter().any(|it| it == setting.name);
    let rows = settings_table().iter().filter(is_shown).map(row).collect();

    let mut page = Page::default();
    page.rows("settings", UNTITLED, COLUMNS, rows);
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_setting_suggests_the_closest_name() {
        let error = parse_assignment("fts_probe_intervall=5ms").unwrap_err();
        assert!(error.contains("did you mean fts_probe_interval?"), "{error}");
        assert!(parse_assignment("fts_probe_interval").is_err());
        assert!(parse_assignment("fts_probe_interval=soon").is_err());
        assert!(parse_assignment("fts_probe_interval=1ms").is_err(), "out of its range");
    }

    #[test]
    fn values_are_words_and_durations() {
        assert_eq!(
            parse_assignment("switchover_timeout=2s"),
            Ok(("switchover_timeout".to_owned(), 2_000))
        );
        assert!(parse_assignment("slot_at_limit=drop").is_ok());
        assert!(parse_assignment("slot_at_limit=0").is_err());
    }
}
