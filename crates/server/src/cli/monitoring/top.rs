//! `outrigger top`: a live view of the cluster in the terminal.
//!
//! Asking and drawing run side by side, so keys never wait for the network, and the view survives
//! the loss of the coordinator. Signals are caught, so that the terminal is restored after SIGTERM
//! too. Without a terminal, or with `--json`, the view is printed once.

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
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::overview::Overview;
use super::rates::Rates;
use super::screen::Screen;
use crate::cli::admin_client::AdminClient;
use crate::cli::timeouts::parse_seconds;
use crate::colour::Colours;
use crate::output::{print_line, print_messages_as_json};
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

    /// Draws the screen after every key and every answer, until the user quits.
    async fn show(self, mut signals: Signals) -> io::Result<()> {
        let output = io::stdout().into_raw_mode()?.into_alternate_screen()?;
        let mut terminal = Terminal::new(TermionBackend::new(output))?;
        let mut keys = read_keys()?;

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

    /// Asks the coordinator once in each interval, until nobody takes the answers.
    async fn poll(&self, answers: UnboundedSender<Result<Overview, Error>>) {
        let mut rates = Rates::default();
        loop {
            let answer = self.ask(&mut rates).await;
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
            return print_messages_as_json(&overview);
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

        // The standby's error says what to do, so the first error must not hide the others.
        let error = errors.into_values().reduce(join_errors);
        Err(error.unwrap_or_else(|| Error::Partial("no answer".to_owned())))
    }
}

/// Reads the keyboard on a thread of its own, because standard input blocks.
fn read_keys() -> io::Result<UnboundedReceiver<Key>> {
    let (pressed, keys) = unbounded_channel();
    std::thread::Builder::new().name("keys".to_owned()).spawn(move || {
        io::stdin().keys().map_while(Result::ok).try_for_each(|key| pressed.send(key))
    })?;
    Ok(keys)
}

/// Appends the message of `second` to `first`, if both are errors of the library.
fn join_errors(first: Error, second: Error) -> Error {
    match (first, second) {
        (Error::Library(first), Error::Library(second)) => {
            let causes = format!("{}; {second}", first.cause());
            outrigger_node::Error::new(first.kind(), causes).into()
        }
        (first, _) => first,
    }
}
