//! Gives SQLite's date and time functions the time of the command in place of the clock's.
//!
//! Each function is replaced with one that fills in that time, and then calls the original on a
//! second connection. So the formats and the modifiers stay exactly SQLite's own.

use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::functions::FunctionFlags;
use rusqlite::types::{Value, ValueRef};
use rusqlite::{Connection, params_from_iter};

use crate::rules::Rules;

/// Each function, the original that computes it, and the position of its time among the arguments.
const FUNCTIONS: [(&str, &str, usize); 10] = [
    ("date", "date", 0),
    ("time", "time", 0),
    ("datetime", "datetime", 0),
    ("julianday", "julianday", 0),
    ("unixepoch", "unixepoch", 0),
    ("strftime", "strftime", 1),
    ("timediff", "timediff", 0),
    ("current_date", "date", 0),
    ("current_time", "time", 0),
    ("current_timestamp", "datetime", 0),
];

pub(crate) fn install(db: &Connection, rules: &Rules) -> rusqlite::Result<()> {
    let originals = Arc::new(Mutex::new(Connection::open_in_memory()?));

    // An index or a generated column accepts only deterministic functions.
    let flags = FunctionFlags::SQLITE_UTF8
        | FunctionFlags::SQLITE_DETERMINISTIC
        | FunctionFlags::SQLITE_INNOCUOUS;

    for (name, original, time_index) in FUNCTIONS {
        let originals = Arc::clone(&originals);
        let rules = rules.clone();
        db.create_scalar_function(name, -1, flags, move |call| {
            let given = Vec::from_iter((0..call.len()).map(|index| call.get_raw(index)));
            let arguments = with_fixed_time(&rules, &given, time_index)?;

            let marks = vec!["?"; arguments.len()].join(", ");
            let originals = originals.lock();
            let mut query = originals.prepare_cached(&format!("SELECT {original}({marks})"))?;
            query.query_row(params_from_iter(arguments), |row| row.get::<_, Value>(0))
        })?;
    }
    Ok(())
}

fn with_fixed_time(
    rules: &Rules,
    given: &[ValueRef<'_>],
    time_index: usize,
) -> rusqlite::Result<Vec<Value>> {
    let now = || Value::Text(humantime::format_rfc3339_millis(rules.time()).to_string());
    let mut arguments = Vec::new();

    for (index, value) in given.iter().enumerate() {
        let (ValueRef::Text(bytes) | ValueRef::Blob(bytes)) = *value else {
            arguments.push(match *value {
                ValueRef::Integer(number) => Value::Integer(number),
                ValueRef::Real(number) => Value::Real(number),
                _ => Value::Null,
            });
            continue;
        };

        // SQLite reads a text up to its first zero byte.
        let text = String::from_utf8_lossy(bytes.split(|byte| *byte == 0).next().unwrap_or(bytes));
        match text.to_ascii_lowercase().as_str() {
            _ if index < time_index => arguments.push(Value::Text(text.into_owned())),
            "now" => arguments.push(now()),
            // In the place of a time, this modifier means the present.
            "subsec" | "subsecond" if index == time_index => {
                arguments.extend([now(), Value::Text(text.into_owned())]);
            }
            "localtime" | "utc" if index > time_index => {
                return Err(rules.deny(format!(
                    "the modifier '{text}' depends on the time zone of each node; store UTC, and \
                     convert it when you read"
                )));
            }
            _ => arguments.push(Value::Text(text.into_owned())),
        }
    }

    if given.len() == time_index {
        arguments.push(now());
    }
    Ok(arguments)
}
