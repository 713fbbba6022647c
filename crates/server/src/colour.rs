//! Colours for a terminal. `NO_COLOR` turns them off, and `CLICOLOR_FORCE` on.

use std::io;

use anstream::{AutoStream, ColorChoice};
use anstyle::{AnsiColor, Style};

pub(crate) const TITLE: Style = Style::new().bold();
pub(crate) const GOOD: Style = AnsiColor::Green.on_default();
pub(crate) const WARNING: Style = AnsiColor::Yellow.on_default();
pub(crate) const BAD: Style = AnsiColor::Red.on_default().bold();
pub(crate) const COMMAND: Style = AnsiColor::Cyan.on_default();

/// Whether an output takes colours.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Colours {
    On,
    Off,
}

impl Colours {
    pub(crate) fn of_stdout() -> Self {
        AutoStream::choice(&io::stdout()).into()
    }

    pub(crate) fn of_stderr() -> Self {
        AutoStream::choice(&io::stderr()).into()
    }

    pub(crate) fn paint(self, style: Style, text: &str) -> String {
        match self {
            Self::On => format!("{style}{text}{style:#}"),
            Self::Off => text.to_owned(),
        }
    }
}

impl From<ColorChoice> for Colours {
    fn from(choice: ColorChoice) -> Self {
        if choice == ColorChoice::Never { Self::Off } else { Self::On }
    }
}
