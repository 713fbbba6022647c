//! Fits text into a terminal, which would otherwise break lines in the middle of words.
//!
//! A command, which is any text between backticks, counts as one word, so that it can be copied.
//! Output that goes to a file or a pipe is never wrapped, because programs search it by the line.

use std::os::fd::AsRawFd;

use ratatui::termion::terminal_size_fd;

/// Returns the number of columns, or `None` if the output is no terminal or has no size.
pub(crate) fn terminal_width(output: &impl AsRawFd) -> Option<usize> {
    let (columns, _) = terminal_size_fd(output).ok()?;
    Some(usize::from(columns)).filter(|columns| *columns > 0)
}

/// Breaks the lines of `text` that are longer than `width`, and indents what it has moved down.
///
/// A word that does not fit after the indentation moves to the left. One that is wider than the
/// terminal gets a line of its own, and is left to the terminal.
pub(crate) fn wrap(text: &str, indent: usize, width: Option<usize>) -> String {
    let Some(width) = width else { return text.to_owned() };

    let mut lines = Vec::new();
    for original in text.split('\n') {
        let mut line = String::new();
        for (gap, word) in words(original) {
            if columns(&line) + gap.len() + columns(word) <= width {
                line.push_str(gap);
            } else {
                if !line.is_empty() {
                    lines.push(line);
                }
                let is_first = lines.is_empty();
                let wanted = if is_first { gap.len() } else { indent };
                line = " ".repeat(wanted.min(width.saturating_sub(columns(word))));
            }
            line.push_str(word);
        }
        lines.push(line);
    }
    lines.join("\n")
}

/// Returns the least width into which `text` can be wrapped.
pub(crate) fn longest_word(text: &str) -> usize {
    text.lines().flat_map(words).map(|(_, word)| columns(word)).max().unwrap_or(0)
}

pub(crate) fn columns(text: &str) -> usize {
    text.chars().count()
}

/// Returns the words of a line, each with the spaces before it.
fn words(mut line: &str) -> impl Iterator<Item = (&str, &str)> {
    std::iter::from_fn(move || {
        let (gap, rest) = line.split_at(line.find(|character| character != ' ')?);

        let mut is_in_command = false;
        let end = rest.char_indices().find(|&(at, character)| {
            // A backtick without a partner, as in a path, begins no command.
            if character == '`' {
                is_in_command = !is_in_command && rest.split_at(at + 1).1.contains('`');
            }
            character == ' ' && !is_in_command
        });

        let (word, rest) = rest.split_at(end.map_or(rest.len(), |(at, _)| at));
        line = rest;
        Some((gap, word))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_stays_on_one_line_however_narrow_the_terminal_is() {
        let text = " Next = wait, then `outrigger state -e`; or not";
        let at = |width| wrap(text, 8, Some(width));

        assert_eq!(at(47), text);
        assert_eq!(at(36), " Next = wait, then\n        `outrigger state -e`; or not");
        assert_eq!(at(24), " Next = wait, then\n   `outrigger state -e`;\n        or not");
        assert_eq!(at(18), " Next = wait, then\n`outrigger state -e`;\n        or not");
        assert_eq!(wrap(text, 8, None), text);
    }

    #[test]
    fn a_single_backtick_does_not_join_the_words_after_it() {
        assert_eq!(wrap("/da`ta is full", 0, Some(7)), "/da`ta\nis full");
    }
}
