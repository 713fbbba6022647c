//! `outrigger config`: the settings that a cluster keeps in its catalog.
//!
//! An unknown name is refused before the coordinator is asked, with the closest known one.

use anyhow::Context;
use clap::Args;
use outrigger_cluster::internals::admin::{ClusterState, Request};
use outrigger_cluster::internals::{LAYOUT, settings_table};
use outrigger_node::internals::settings::Setting;

use super::admin_client::AdminClient;
use super::confirm::DryRun;
use super::page::{Cell, Label, Page, Row, UNTITLED};
use crate::{Error, Verdict};

const COLUMNS: &[Label] =
    &[("Name", "name"), ("Value", "value"), ("Default", "default"), ("Meaning", "meaning")];

#[derive(Debug, Args)]
pub(super) struct Settings {
    /// Change a setting; can be repeated. Instances read theirs when they start
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_assignment)]
    set: Vec<Assignment>,
    #[command(flatten)]
    dry_run: DryRun,
    #[command(flatten)]
    client: AdminClient,
}

/// The value of `--set`.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Assignment {
    name: String,
    /// In the form in which the catalog stores it.
    value: u64,
}

impl Assignment {
    fn request(&self) -> Request {
        Request::Set { key: self.name.clone(), value: self.value }
    }
}

fn parse_assignment(text: &str) -> anyhow::Result<Assignment> {
    let (name, value) = text.split_once('=').context("give NAME=VALUE")?;
    let name = name.trim();
    let value = Setting::find(settings_table(), name)?.parse(value.trim())?;
    Ok(Assignment { name: name.to_owned(), value })
}

impl Settings {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let plan = self.set.iter().filter_map(|assignment| assignment.request().change());
        self.dry_run.stop(&self.client, plan).await?;
        for assignment in &self.set {
            self.client.execute(&assignment.request()).await?;
        }

        if self.set.is_empty() {
            crate::output::is_the_result();
        }

        let state = self.client.state().await?;
        let rows = settings_table()
            .iter()
            .filter(|setting| self.shows(setting))
            .map(|setting| row(&state, setting))
            .collect();
        Page::default().rows("settings", UNTITLED, COLUMNS, rows).print(self.client.json)?;
        Ok(Verdict::Good)
    }

    /// After a change, only the changed settings are shown.
    fn shows(&self, setting: &Setting) -> bool {
        self.set.is_empty() || self.set.iter().any(|assignment| assignment.name == setting.name)
    }
}

fn row(state: &ClusterState, setting: &Setting) -> Row {
    let value = match state.settings.get(setting.name).copied() {
        // The default would say nothing about where the instances of this cluster are.
        None if LAYOUT.contains(&setting.name) => "not recorded".into(),
        stored => value_cell(setting, stored.unwrap_or(setting.default)),
    };
    let default = value_cell(setting, setting.default);
    Row::new([setting.name.into(), value, default, setting.meaning.into()])
}

/// A value without a unit is a number in JSON.
fn value_cell(setting: &Setting, stored: u64) -> Cell {
    let text = setting.text(stored);
    match text.parse::<u64>() {
        Ok(number) => Cell::from(number),
        Err(_) => Cell::from(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_setting_suggests_the_closest_name() {
        let error = parse_assignment("fts_probe_intervall=5ms").unwrap_err().to_string();
        assert!(error.contains("did you mean fts_probe_interval?"), "{error}");
        assert!(parse_assignment("fts_probe_interval").is_err());
        assert!(parse_assignment("fts_probe_interval=soon").is_err());
        assert!(parse_assignment("fts_probe_interval=1ms").is_err(), "out of its range");
    }

    #[test]
    fn values_are_words_and_durations() {
        assert_eq!(
            parse_assignment("switchover_timeout=2s").unwrap(),
            Assignment { name: "switchover_timeout".to_owned(), value: 2_000 }
        );
        assert!(parse_assignment("slot_at_limit=drop").is_ok());
        assert!(parse_assignment("slot_at_limit=0").is_err());
    }
}
