//! Turns the bytes of a file into text.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::error::FileError;

/// The limit for files that are read as a whole. It stops at a path that names something else.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Returns the text of a file in UTF-8, without a byte order mark. A file whose mark says UTF-16, as
/// Windows writes it, is converted. Other bytes pass unchanged, so the caller has to validate them.
pub fn decoded<R: Read>(file: R) -> impl Read + use<R> {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(file)
}

/// Reads a text file of up to 1 MiB. Its lines end with `\n`, whatever they end with in the file.
///
/// # Errors
/// The file cannot be read, is larger, or is no text. The error quotes none of it, because it may
/// hold a secret.
pub fn read_text(path: &Path) -> Result<String, FileError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| decoded(file).take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
        .map_err(|cause| FileError::unreadable(path, cause))?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(FileError::invalid(path, None, "is larger than 1 MiB; check the path"));
    }

    let text = String::from_utf8(bytes).map_err(|error| {
        let line = line_at(error.as_bytes(), error.utf8_error().valid_up_to());
        FileError::invalid(path, Some(line), "is not UTF-8; save the file as text in that encoding")
    })?;

    // With bare carriage returns, a comment in the first line would hide the whole file.
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    if let Some(offset) = text.find('\0') {
        return Err(FileError::invalid(path, Some(line_at(text.as_bytes(), offset)), HAS_NUL));
    }
    Ok(text)
}

pub(crate) const HAS_NUL: &str =
    "has NUL bytes, as in a binary file or in UTF-16; save the file as text in UTF-8";

/// Returns the line of the byte at `offset`, counted from 1.
pub(crate) fn line_at(text: &[u8], offset: usize) -> usize {
    text.iter().take(offset).filter(|byte| **byte == b'\n').count() + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read_text(file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn the_encodings_of_windows_give_the_same_text() {
        let units = || "\u{FEFF}é\r\n".encode_utf16();
        for bytes in [
            "é\r\n".as_bytes().to_vec(),
            "\u{FEFF}é\r\n".as_bytes().to_vec(),
            units().flat_map(u16::to_le_bytes).collect(),
            units().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(read(&bytes).unwrap(), "é\n");
        }
    }

    #[test]
    fn every_kind_of_line_end_gives_the_same_lines() {
        assert_eq!(read(b"# a\rb\r\nc\n\r").unwrap(), "# a\nb\nc\n\n");
    }

    #[test]
    fn other_encodings_and_large_files_are_refused_with_the_cause() {
        assert!(read(b"a\n\xE9\n").unwrap_err().contains("line 2: is not UTF-8"));
        assert!(read(b"a\0b\0").unwrap_err().contains("line 1: has NUL bytes"));
        assert!(read(&vec![b'a'; (1 << 20) + 1]).unwrap_err().contains("larger than 1 MiB"));
    }
}
