//! The files in which the AWS tools keep their profiles.
//!
//! The AWS CLI reads them with Python's `configparser`, and this follows its rules. A line that is
//! not understood is refused, because skipping it could send an archive to another endpoint. No
//! error quotes a line, which may hold a secret.

use std::collections::BTreeMap;
use std::path::Path;

use outrigger_input::{FileError, read_text};

/// The values of a section by their keys, in lower case. A key below `s3 =` is called `s3.KEY`.
pub(super) type Section = BTreeMap<String, String>;

/// The sections of a file by their headings, such as `profile backup`.
#[derive(Default)]
pub(super) struct ProfileFile(BTreeMap<String, Section>);

impl ProfileFile {
    /// Reads a file. As for the AWS tools, one that is not there has no sections.
    pub(super) fn read(path: &Path) -> Result<Self, FileError> {
        if !path.is_file() {
            return Ok(Self::default());
        }
        Self::parse(&read_text(path)?)
            .map_err(|(line, cause)| FileError::invalid(path, Some(line), cause))
    }

    pub(super) fn section(&self, heading: &str) -> Option<&Section> {
        self.0.get(heading)
    }

    fn parse(text: &str) -> Result<Self, (usize, &'static str)> {
        let mut sections = BTreeMap::<String, Section>::new();
        let mut heading = None;
        // The last key of the section itself, with its indentation. Deeper lines belong to it.
        let mut parent: Option<(String, usize)> = None;

        for (number, indented) in (1..).zip(text.lines()) {
            let line = indented.trim();
            if line.is_empty() || line.starts_with(['#', ';']) {
                continue;
            }
            let depth = indented.len() - indented.trim_start().len();
            let outer = parent.as_ref().filter(|(_, outer)| depth > *outer).map(|(key, _)| key);

            if let Some(rest) = line.strip_prefix('[')
                && outer.is_none()
            {
                let name =
                    parse_heading(rest).ok_or((number, "is not a heading like [profile NAME]"))?;
                if sections.insert(name.clone(), Section::new()).is_some() {
                    return Err((number, "repeats an earlier heading"));
                }
                heading = Some(name);
                parent = None;
                continue;
            }

            let section = heading.as_ref().and_then(|name| sections.get_mut(name));
            let section = section.ok_or((number, "comes before the first heading"))?;
            let (key, value) = line.split_once(['=', ':']).ok_or((number, "is not KEY = VALUE"))?;
            let mut key = key.trim().to_ascii_lowercase();
            match outer {
                Some(outer) if section[outer].is_empty() => key = format!("{outer}.{key}"),
                Some(_) => {
                    return Err((number, "is indented, and so continues the value before it"));
                }
                None => parent = Some((key.clone(), depth)),
            }
            if section.insert(key, value.trim().to_owned()).is_some() {
                return Err((number, "repeats a key of its section"));
            }
        }
        Ok(Self(sections))
    }
}

/// Parses what follows `[`. The name of a profile may be in quotes.
fn parse_heading(text: &str) -> Option<String> {
    let (name, rest) = text.split_once(']')?;
    let rest = rest.trim_start();
    if !rest.is_empty() && !rest.starts_with(['#', ';']) {
        return None;
    }

    let words: Vec<_> =
        name.split_whitespace().map(|word| word.trim_matches(['"', '\''])).collect();
    Some(words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_quotes_and_nested_keys_are_read_as_the_aws_tools_read_them() {
        let text = "[default] # production\r\n  Region: a\r\n; b\r\n[profile  \"x y\"]\r\ns3 =\r\n  \
                    endpoint_url = http://h:1\r\nregion = c\r\n";
        let file = ProfileFile::parse(text).unwrap();
        assert_eq!(file.section("default").unwrap()["region"], "a");

        let profile = file.section("profile x y").unwrap();
        assert_eq!((&*profile["s3.endpoint_url"], &*profile["region"]), ("http://h:1", "c"));
    }

    #[test]
    fn a_line_that_is_not_understood_is_refused() {
        for line in ["[a", "[b] c", "[default]", "region", "region = b", "  output = json"] {
            let text = format!("[default]\nregion = a\n{line}\n");
            assert_eq!(ProfileFile::parse(&text).err().map(|(line, _)| line), Some(3), "{line}");
        }
    }
}
