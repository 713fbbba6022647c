//! The screen of `outrigger top`: what it shows, and what the keys do.

use std::time::Instant;

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Style};
use ratatui::termion::event::Key;
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Tabs, Wrap};

use super::overview::{Level, Overview, Table};
use crate::colour::Colours;

const TABS: [&str; 5] = ["All", "Contents", "Hosts", "Problems", "History"];
const PAGE_LINES: usize = 10;
/// From this age on, the screen says how old its answer is.
const OUTDATED_SECONDS: u64 = 3;

#[derive(Default, Debug)]
pub(super) struct Screen {
    has_colours: bool,
    latest: Option<(Instant, Overview)>,
    /// Why the last request failed.
    error: Option<String>,
    tab: usize,
    first_line: usize,
}

impl Screen {
    pub(super) fn new(colours: Colours) -> Self {
        Self { has_colours: colours == Colours::On, ..Self::default() }
    }

    /// Takes an answer. After an error the last overview stays, marked as outdated.
    pub(super) fn update(&mut self, now: Instant, answer: Result<Overview, String>) {
        match answer {
            Ok(overview) => (self.latest, self.error) = (Some((now, overview)), None),
            Err(error) => self.error = Some(error),
        }
    }

    pub(super) const fn press(&mut self, key: Key) {
        let (tab, line) = (self.tab, self.first_line);
        (self.tab, self.first_line) = match key {
            Key::Right | Key::Char('\t') => ((tab + 1) % TABS.len(), 0),
            Key::Left | Key::BackTab => ((tab + TABS.len() - 1) % TABS.len(), 0),
            Key::Down | Key::Char('j') => (tab, line + 1),
            Key::Up | Key::Char('k') => (tab, line.saturating_sub(1)),
            Key::PageDown | Key::Char(' ') => (tab, line + PAGE_LINES),
            Key::PageUp => (tab, line.saturating_sub(PAGE_LINES)),
            Key::Home => (tab, 0),
            _ => (tab, line),
        };
    }

    pub(super) fn draw(&mut self, now: Instant, frame: &mut Frame<'_>) {
        let heights = [Constraint::Length(2), Constraint::Fill(1), Constraint::Length(1)];
        let [head, body, foot] = Layout::vertical(heights).areas(frame.area());
        frame.render_widget(Paragraph::new(self.head(now)), head);
        let mut lines = self.body();
        self.first_line = self.first_line.min(lines.len().saturating_sub(1));
        let lines = lines.split_off(self.first_line);
        frame.render_widget(Paragraph::new(lines).wrap(Wrap { trim: false }), body);
        frame.render_widget(Line::from("arrows: view, scroll  q: quit").right_aligned(), foot);
        frame.render_widget(Tabs::new(TABS).select(self.tab).divider(""), foot);
    }

    /// Returns all lines without styles.
    pub(super) fn text(&self, now: Instant) -> String {
        let lines = self.head(now).into_iter().chain(self.body());
        lines.map(|line| line.to_string()).collect::<Vec<_>>().join("\n")
    }

    fn head(&self, now: Instant) -> Vec<Line<'static>> {
        const SILENT: &str = "No coordinator answers";
        let age = |at: &Instant| now.duration_since(*at).as_secs();
        let (level, headline, summary) = match (&self.latest, &self.error) {
            (Some((at, it)), None) if age(at) >= OUTDATED_SECONDS => {
                (it.level, it.headline, format!("{} s ago, {}", age(at), it.summary))
            }
            (Some((_, it)), None) => (it.level, it.headline, it.summary.clone()),
            (Some((at, _)), Some(_)) => {
                (Level::Critical, SILENT, format!("the tables are {} s old", age(at)))
            }
            (None, Some(_)) => (Level::Critical, SILENT, String::new()),
            (None, None) => (Level::Ok, "Asking the coordinator", String::new()),
        };
        vec![Line::styled(headline, self.style(level).bold()), summary.into()]
    }

    fn body(&self) -> Vec<Line<'static>> {
        let error = self.error.iter().flat_map(|text| text.lines());
        let mut lines: Vec<_> = error.map(|line| Line::from(line.to_owned())).collect();
        let Some((_, overview)) = &self.latest else { return lines };
        let [shards, hosts, history] = overview.tables.each_ref().map(|table| self.table(table));
        let mut problems = Vec::new();
        for (heading, details) in &overview.problems {
            problems.push(Line::styled(heading.clone(), self.style(overview.level)));
            problems.extend(details.iter().map(|line| Line::from(format!("  {line}"))));
        }
        if problems.is_empty() {
            problems.push("No problems".into());
        }
        for (tab, section) in (1..).zip([shards, hosts, problems, history]) {
            if self.tab == 0 || self.tab == tab {
                lines.push(Line::default());
                lines.extend(section);
            }
        }
        lines
    }

    /// Lays a table out as lines, so that a narrow terminal wraps its cells and cuts none.
    fn table(&self, table: &Table) -> Vec<Line<'static>> {
        let header: Vec<_> = table.columns.iter().map(ToString::to_string).collect();
        let mut rows = vec![(&header, Style::new().bold().underlined())];
        rows.extend(table.rows.iter().map(|row| (&row.cells, self.style(row.level))));
        let width = |at| rows.iter().filter_map(|(row, _)| row.get(at)).map(String::len).max();
        let widths: Vec<usize> = (0..header.len()).filter_map(width).collect();
        let line = |(cells, style): &(&Vec<String>, Style)| {
            let cells = cells.iter().zip(&widths).map(|(cell, &width)| format!("{cell:width$}"));
            Line::styled(cells.collect::<Vec<_>>().join("  ").trim_end().to_owned(), *style)
        };
        rows.iter().map(line).collect()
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
