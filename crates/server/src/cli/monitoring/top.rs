//! `outrigger top`: a live view of the cluster in the terminal.
//!
//! It outlasts the loss of the coordinator, and keys never wait for the network. The terminal is
//! restored also after SIGTERM.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use clap::Args;
use outrigger_cluster::internals::{HISTORY_ENTRIES, Signals};
use outrigger_node::internals::build_runtime;
use ratatui::Terminal;
use ratatui::backend::TermionBackend;
use ratatui::termion::event::Key;
use ratatui::termion::input::TermRead;
use ratatui::termion::raw::IntoRawMode;
use ratatui::termion::screen::IntoAlternateScreen;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::overview::Overview;
use super::rates::Rates;
use super::screen::Screen;
use crate::cli::admin_client::{AdminClient, parse_seconds};
use crate::colour::Colours;
use crate::output::{print_json, print_line};
use crate::{Error, Verdict};

/// The screen follows the size of its terminal within this time.
const REDRAW_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(in crate::cli) struct Top {
    /// Seconds between two updates
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = parse_seconds)]
    interval: Duration,
    #[command(flatten)]
    client: AdminClient,
}

impl Top {
    pub(in crate::cli) fn run(self) -> Result<Verdict, Error> {
        let runtime = build_runtime()?;
        if io::stdin().is_terminal() && io::stdout().is_terminal() && !self.client.json {
            runtime.block_on(async { self.show(Signals::new()?).await.map_err(Error::Output) })?;
        } else {
            runtime.block_on(self.print_once())?;
        }
        Ok(Verdict::Good)
    }

    async fn show(self, mut signals: Signals) -> io::Result<()> {
        let output = io::stdout().into_raw_mode()?.into_alternate_screen()?;
        let mut terminal = Terminal::new(TermionBackend::new(output))?;
        let (pressed, mut keys) = unbounded_channel();
        std::thread::Builder::new().name("keys".to_owned()).spawn(move || {
            io::stdin().keys().map_while(Result::ok).try_for_each(|key| pressed.send(key))
        })?;

        let (answered, mut answers) = unbounded_channel();
        let mut polling = std::pin::pin!(self.poll(answered));
        let mut screen = Screen::new(Colours::of_stdout());
        loop {
            terminal.draw(|frame| screen.draw(Instant::now(), frame))?;
            tokio::select! {
                key = keys.recv() => match key {
                    None | Some(Key::Char('q') | Key::Ctrl('c')) => return Ok(()),
                    Some(key) => screen.press(key),
                },
                Some(answer) = answers.recv() => screen.update(Instant::now(), answer),
                _ = signals.next() => return Ok(()),
                () = &mut polling => return Ok(()),
                () = sleep(REDRAW_INTERVAL) => {}
            }
        }
    }

    async fn poll(&self, answers: UnboundedSender<Result<Overview, String>>) {
        let mut rates = Rates::default();
        loop {
            let answer = self.ask(&mut rates).await.map_err(|error| error.to_string());
            if answers.send(answer).is_err() {
                return;
            }
            sleep(self.interval).await;
        }
    }

    /// Prints the second answer, because rates need two.
    async fn print_once(&self) -> Result<(), Error> {
        let mut rates = Rates::default();
        self.ask(&mut rates).await?;
        sleep(self.interval).await;

        let overview = self.ask(&mut rates).await?;
        if self.client.json {
            return print_json(&overview);
        }

        let mut screen = Screen::default();
        let now = Instant::now();
        screen.update(now, Ok(overview));
        print_line(format_args!("{}", screen.text(now)))
    }

    /// Asks all addresses at once, so that a silent host delays no update.
    async fn ask(&self, rates: &mut Rates) -> Result<Overview, Error> {
        let mut asked = JoinSet::new();
        for (index, address) in self.client.address.coordinator.split(',').enumerate() {
            let mut client = self.client.clone();
            client.address.coordinator = address.to_owned();
            asked.spawn(async move {
                let diagnostics = async { Ok(client.diagnostics().await.unwrap_or_default()) };
                let history = client.history(HISTORY_ENTRIES.into());
                (index, tokio::try_join!(client.state(), diagnostics, history))
            });
        }

        let mut errors = BTreeMap::new();
        while let Some(Ok((index, answer))) = asked.join_next().await {
            match answer {
                Ok((state, diagnostics, history)) => {
                    rates.record(Instant::now(), &state);
                    return Ok(Overview::new(&state, &diagnostics, &history, rates));
                }
                Err(error) => {
                    errors.insert(index, error);
                }
            }
        }

        // The standby's answer says what to do, so no address hides another one.
        let all = errors.into_values().reduce(|all, other| match (all, other) {
            (Error::Library(all), Error::Library(other)) => {
                let causes = format!("{}; {other}", all.cause());
                outrigger_node::Error::new(all.kind(), causes).into()
            }
            (all, _) => all,
        });
        Err(all.unwrap_or_else(|| Error::Partial("no answer".to_owned())))
    }
}
