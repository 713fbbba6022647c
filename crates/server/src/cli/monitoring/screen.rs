//! The screen of `outrigger top`: what it shows, and what the keys do.
//!
//! It has a head with the verdict, a body that scrolls, and a row of tabs. The first tab shows all
//! sections of the body, and each other tab one of them. The caller supplies the answers, the keys
//! and the time.

use std::time::{Duration, Instant};

use indicatif::HumanBytes;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Style};
use ratatui::termion::event::Key;
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Tabs, Wrap};

use super::overview::{Content, Host, Operation, Overview, Replica};
use crate::Error;
use crate::cli::page::Fact;
use crate::cli::state::findings::{Assessment, Level};
use crate::cli::state::replicas::CATALOG;
use crate::colour::Colours;
use crate::wrap::wrap;

const TABS: [&str; 6] = ["All", "Contents", "Hosts", "Problems", "Archive", "History"];
const CONTENTS: [&str; 6] = ["Content", "Primary", "Mirrors", "Lag", "Commits/s", "State"];
const HOSTS: [&str; 7] = ["Host", "Agent", "Primaries", "Mirrors", "Out", "Free", "Catalog"];
const HISTORY: [&str; 2] = ["Time (UTC)", "Event"];
/// The number of lines by which Page Up and Page Down scroll.
const PAGE_LINES: usize = 10;
/// From this age on, the screen says how old its answer is.
const OUTDATED_AFTER: Duration = Duration::from_secs(3);

#[derive(Default, Debug)]
pub(super) struct Screen {
    has_colours: bool,
    /// The last overview, and when it arrived.
    latest: Option<(Instant, Overview)>,
    /// Why the last request failed.
    error: Option<String>,
    /// An index into [`TABS`].
    tab: usize,
    /// How far the body is scrolled.
    first_line: usize,
}

impl Screen {
    pub(super) fn new(colours: Colours) -> Self {
        Self { has_colours: colours == Colours::On, ..Self::default() }
    }

    /// Takes an answer. After an error the last overview stays, marked as outdated.
    pub(super) fn update(&mut self, now: Instant, answer: Result<Overview, Error>) {
        match answer {
            Ok(overview) => {
                self.latest = Some((now, overview));
                self.error = None;
            }
            Err(error) => self.error = Some(error.to_string()),
        }
    }

    pub(super) const fn press(&mut self, key: Key) {
        match key {
            Key::Right | Key::Char('\t') => self.show_tab(self.tab + 1),
            Key::Left | Key::BackTab => self.show_tab(self.tab + TABS.len() - 1),
            Key::Down | Key::Char('j') => self.first_line += 1,
            Key::Up | Key::Char('k') => self.first_line = self.first_line.saturating_sub(1),
            Key::PageDown | Key::Char(' ') => self.first_line += PAGE_LINES,
            Key::PageUp => self.first_line = self.first_line.saturating_sub(PAGE_LINES),
            Key::Home => self.first_line = 0,
            _ => {}
        }
    }

    const fn show_tab(&mut self, tab: usize) {
        self.tab = tab % TABS.len();
        self.first_line = 0;
    }

    pub(super) fn draw(&mut self, now: Instant, frame: &mut Frame<'_>) {
        let heights = [Constraint::Length(2), Constraint::Fill(1), Constraint::Length(1)];
        let [head, body, foot] = Layout::vertical(heights).areas(frame.area());
        frame.render_widget(Paragraph::new(self.head(now)), head);

        let mut lines = self.body(Some(body.width.into()));
        self.first_line = self.first_line.min(lines.len().saturating_sub(1));
        let lines = lines.split_off(self.first_line);
        frame.render_widget(Paragraph::new(lines).wrap(Wrap { trim: false }), body);
        frame.render_widget(Line::from("arrows: move  q: quit").right_aligned(), foot);
        frame.render_widget(Tabs::new(TABS).select(self.tab).divider(""), foot);
    }

    /// Returns all lines without styles.
    pub(super) fn text(&self, now: Instant) -> String {
        let lines = self.head(now).into_iter().chain(self.body(None));
        lines.map(|line| line.to_string()).collect::<Vec<_>>().join("\n")
    }

    fn head(&self, now: Instant) -> Vec<Line<'static>> {
        const SILENT: &str = "No coordinator answers";

        let (level, headline, summary) = match (&self.latest, &self.error) {
            (Some((at, overview)), None) => {
                let Assessment { level, verdict, .. } = &overview.assessment;
                (*level, verdict.as_str(), summary(overview, now.duration_since(*at)))
            }
            (Some((at, _)), Some(_)) => {
                let age = now.duration_since(*at).as_secs();
                (Level::Critical, SILENT, format!("the tables below are {age} s old"))
            }
            (None, Some(_)) => (Level::Critical, SILENT, String::new()),
            (None, None) => (Level::Ok, "Asking the coordinator", String::new()),
        };
        vec![Line::styled(headline.to_owned(), self.style(level).bold()), summary.into()]
    }

    fn body(&self, width: Option<usize>) -> Vec<Line<'static>> {
        let mut lines = Vec::new();
        if let Some(error) = &self.error {
            lines.extend(plain_lines(&wrap(error, 0, width)));
        }
        let Some((_, overview)) = &self.latest else { return lines };

        for Operation { title, step, percent, .. } in &overview.operations {
            lines.push(format!("Running: {title}: {step} ({percent}%)").into());
        }

        for (tab, section) in (1..).zip(self.sections(overview, width)) {
            if self.tab == 0 || self.tab == tab {
                lines.push(Line::default());
                lines.extend(section);
            }
        }
        lines
    }

    /// Returns the sections of the body, in the order of their tabs.
    fn sections(&self, overview: &Overview, width: Option<usize>) -> [Vec<Line<'static>>; 5] {
        let Overview { assessment, contents, hosts, replicas, history, .. } = overview;
        [
            self.table(CONTENTS, contents.iter().map(|content| content_row(content, replicas))),
            self.table(HOSTS, hosts.iter().map(|host| host_row(host, replicas))),
            self.problems(assessment, width),
            // The text begins with the rule that sets it apart in `outrigger state`.
            plain_lines(&overview.archive_text).skip(1).collect(),
            self.table(HISTORY, history.iter().map(|event| (Level::Ok, event.clone()))),
        ]
    }

    fn problems(&self, assessment: &Assessment, width: Option<usize>) -> Vec<Line<'static>> {
        if assessment.findings.is_empty() {
            return vec!["No problems".into()];
        }

        let mut lines = Vec::new();
        for finding in &assessment.findings {
            // The first fact is the heading of the others.
            lines.push(Line::styled(finding.what.clone(), self.style(assessment.level)));
            for Fact { title, value, .. } in finding.facts().iter().skip(1) {
                for line in value.text().lines() {
                    lines.extend(plain_lines(&wrap(&format!("  {title}: {line}"), 4, width)));
                }
            }
        }
        lines
    }

    /// Lays a table out as lines, so that a narrow terminal wraps its cells and cuts none.
    fn table<const N: usize>(
        &self,
        columns: [&str; N],
        body: impl Iterator<Item = (Level, [String; N])>,
    ) -> Vec<Line<'static>> {
        let mut rows = vec![(columns.map(str::to_owned), Style::new().bold().underlined())];
        rows.extend(body.map(|(level, cells)| (cells, self.style(level))));

        let mut widths = [0; N];
        for (cells, _) in &rows {
            for (width, cell) in widths.iter_mut().zip(cells) {
                *width = cell.len().max(*width);
            }
        }
        rows.iter().map(|(cells, style)| Line::styled(aligned(cells, &widths), *style)).collect()
    }

    fn style(&self, level: Level) -> Style {
        match level {
            Level::Ok => Style::new(),
            _ if !self.has_colours => Style::new().bold(),
            Level::Warning => Color::Yellow.into(),
            Level::Critical => Color::Red.into(),
        }
    }
}

/// Returns the line below the verdict, for an overview of this age.
fn summary(overview: &Overview, age: Duration) -> String {
    let latency = overview.samples.last().and_then(|sample| sample.latency_micros);
    if age >= OUTDATED_AFTER {
        format!("{} s ago, {}", age.as_secs(), overview.summary)
    } else if let Some(micros) = latency {
        format!("{}, {micros} us per commit", overview.summary)
    } else {
        overview.summary.clone()
    }
}

fn plain_lines(text: &str) -> impl Iterator<Item = Line<'static>> {
    text.lines().map(|line| Line::from(line.to_owned()))
}

fn aligned(cells: &[String], widths: &[usize]) -> String {
    let cells = cells.iter().zip(widths).map(|(cell, &width)| format!("{cell:width$}"));
    cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
}

fn content_row(content: &Content, replicas: &[Replica]) -> (Level, [String; 6]) {
    let (primaries, mirrors): (Vec<_>, Vec<_>) = replicas
        .iter()
        .filter(|replica| replica.content == content.id)
        .partition(|replica| replica.is_primary);

    // The sign sets an id apart from the counts in the table of hosts.
    let name =
        if content.id == CATALOG.0 { "catalog".to_owned() } else { format!("#{}", content.id) };
    let lag = or_dash(content.lag_bytes.map(HumanBytes));
    let rate = or_dash(content.commits_per_second.map(f64::round));
    let condition = content.condition.to_owned();
    (content.level, [name, places(&primaries), places(&mirrors), lag, rate, condition])
}

/// Lists the hosts of these replicas, each with the replica's trouble if it has any.
fn places(replicas: &[&Replica]) -> String {
    let places = replicas.iter().map(|replica| match &replica.trouble {
        Some(trouble) => format!("{} ({trouble})", replica.host),
        None => replica.host.clone(),
    });
    places.collect::<Vec<_>>().join(", ")
}

fn host_row(host: &Host, replicas: &[Replica]) -> (Level, [String; 7]) {
    let here = replicas.iter().filter(|replica| replica.host == host.name);
    let (sound, out): (Vec<_>, Vec<_>) = here.partition(|replica| replica.trouble.is_none());
    let catalog = sound.iter().find(|replica| replica.content == CATALOG.0);
    let (primaries, mirrors): (Vec<&Replica>, Vec<&Replica>) = sound
        .iter()
        .copied()
        .filter(|replica| replica.content != CATALOG.0)
        .partition(|replica| replica.is_primary);

    let cells = [
        host.name.clone(),
        if host.is_connected { "connected" } else { "no answer" }.to_owned(),
        primaries.len().to_string(),
        mirrors.len().to_string(),
        out.len().to_string(),
        or_dash(host.free_bytes.map(HumanBytes)),
        or_dash(catalog.map(|replica| if replica.is_primary { "coordinator" } else { "standby" })),
    ];
    (host.level, cells)
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}
