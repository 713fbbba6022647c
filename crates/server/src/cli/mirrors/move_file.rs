//! The file of `outrigger mirrors move -i`, with one line for each mirror.

use std::fmt;

use anyhow::{Context, bail};
use outrigger_wal::ShardId;

use crate::cli::input_file::{self, LineError, Place};

const FORM: &str = "CONTENT|HOST|PORT|DATADIR";

/// A line of the file: the place for a mirror.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct MoveRequest {
    /// The number of the line, from 1.
    pub(super) number: usize,
    pub(super) shard: ShardId,
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) data_dir: String,
}

impl fmt::Display for MoveRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shard, host, port, data_dir, .. } = self;
        write!(f, "{shard}|{host}|{port}|{}", input_file::format_path(data_dir))
    }
}

pub(super) fn parse(text: &str) -> Result<Vec<MoveRequest>, LineError> {
    let mut requests = Vec::new();
    for (number, line) in input_file::lines(text) {
        let request = parse_line(number, line, &requests)
            .map_err(|cause| LineError::new(number, format!("{line:?}: {cause}")))?;
        requests.push(request);
    }
    Ok(requests)
}

fn parse_line(number: usize, line: &str, earlier: &[MoveRequest]) -> anyhow::Result<MoveRequest> {
    let places = input_file::places(line, FORM)?;
    let [Place { fields, data_dir }] = &places[..] else { bail!("give one {FORM} in each line") };
    let [shard, host, port] = fields[..] else { bail!("give {FORM}") };

    let shard = ShardId(shard.parse().context("the content is not a number")?);
    if shard.0 < 0 {
        bail!("the standby cannot be moved: use `standby remove` and `standby init`");
    }

    let port = port.parse().context("the port is not a number")?;
    if let Some(other) = earlier.iter().find(|other| other.shard == shard) {
        bail!("the content is already named in line {}", other.number);
    }
    Ok(MoveRequest { number, shard, host: host.to_owned(), port, data_dir: data_dir.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parse_error_names_the_line() {
        for wrong in ["0|sdw1|8000", "x|sdw1|8000|/d", "0|sdw1|x|/d", "-1|sdw1|8000|/d"] {
            assert_eq!(parse(&format!("# file\n{wrong}")).unwrap_err().line, 2, "{wrong}");
        }
        let twice = parse("0|a|1|/d\n0|b|1|/d\n").unwrap_err();
        assert!(twice.line == 2 && twice.cause.contains("line 1"), "{twice:?}");
    }
}
