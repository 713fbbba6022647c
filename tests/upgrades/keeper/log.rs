//! The requests to a standalone log.

use std::path::Path;

use outrigger::Compress;
use outrigger::wal::{Wal, WalOptions};
use serde_json::{from_value, json};

use crate::{Error, serve};

pub(crate) fn run(dir: &Path) -> Result<(), Error> {
    let mut options = WalOptions::default().with_create(!dir.exists()).with_segment_bytes(1 << 20);
    options.log.compress = Compress::On;
    let wal = Wal::open(dir, &options)?;

    serve(|verb, argument| match verb {
        "append" => {
            let batch: Vec<String> = from_value(argument)?;
            let range = wal.append_batch(&batch)?;
            wal.wait_durable(range.end).blocking()?;
            Ok(json!(range.start.0))
        }
        "recycle" => Ok(json!(wal.recycle_below(from_value(argument)?)?.0)),
        "records" => {
            let mut reader = wal.reader(wal.start_lsn()?)?;
            let mut records = Vec::new();
            while let Some(record) = reader.next()? {
                records.push(json!([record.lsn.0, std::str::from_utf8(&record.body)?]));
            }
            Ok(json!(records))
        }
        _ => Err(format!("there is no verb {verb}").into()),
    })?;
    Ok(wal.close()?)
}
