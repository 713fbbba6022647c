//! A check of the quotes in a CSV file. The `csv` crate accepts a stray quote, and then reads many
//! rows as one field.

use std::io::{self, ErrorKind, Read};

const BYTE_ORDER_MARK: &[u8] = b"\xEF\xBB\xBF";

/// Passes a file through, and fails unless each quoted field ends with its closing quote.
pub(crate) struct CheckedQuotes<R> {
    file: R,
    place: Place,
    offset: usize,
    line: usize,
    /// The line on which the last quoted field began.
    opened_on: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Place {
    FieldStart,
    Unquoted,
    Quoted,
    /// The quote has either closed the field, or is the first half of an escaped one.
    AfterQuote,
}

impl<R> CheckedQuotes<R> {
    pub(crate) const fn new(file: R) -> Self {
        Self { file, place: Place::FieldStart, offset: 0, line: 1, opened_on: 1 }
    }

    fn check(&mut self, byte: u8) -> io::Result<()> {
        self.place = match (self.place, byte) {
            (Place::FieldStart, b'"') => {
                self.opened_on = self.line;
                Place::Quoted
            }
            (Place::Quoted, b'"') => Place::AfterQuote,
            (Place::Quoted, _) | (Place::AfterQuote, b'"') => Place::Quoted,
            (_, b',' | b'\r' | b'\n') => Place::FieldStart,
            (Place::AfterQuote, _) => return Err(self.stray_quote()),
            (place, _) if BYTE_ORDER_MARK.get(self.offset) == Some(&byte) => place,
            _ => Place::Unquoted,
        };

        self.offset += 1;
        self.line += usize::from(byte == b'\n');
        Ok(())
    }

    fn stray_quote(&self) -> io::Error {
        let line = self.opened_on;
        let message = format!("line {line} has a quote that is not closed at the end of its field");
        io::Error::new(ErrorKind::InvalidData, message)
    }
}

impl<R: Read> Read for CheckedQuotes<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        if count == 0 && self.place == Place::Quoted {
            return Err(self.stray_quote());
        }

        for byte in &buffer[..count] {
            self.check(*byte)?;
        }
        Ok(count)
    }
}
