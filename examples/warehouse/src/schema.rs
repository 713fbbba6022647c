//! Which statements cannot be trusted while the contents have different schemas.
//!
//! Nothing here parses SQL. A statement counts as using a table if it has the words of its name,
//! which may refuse too much, but leaves the other tables usable.

use std::collections::BTreeSet;

use crate::distribution::KEY_INDEX_PREFIX;

/// Tables precede what belongs to them, so that the definitions can be run in this order.
pub(crate) const SELECT_SCHEMA: &str = "SELECT tbl_name, name, sql FROM sqlite_schema \
    WHERE sql IS NOT NULL ORDER BY type IN ('index', 'trigger'), rowid";

/// The definitions of one content, each after the name of the table or view that it belongs to, and
/// its own name.
pub(crate) type Schema = Vec<(String, String, String)>;

/// Returns a table that differs between the contents and that `sql` may use, be it through a view or
/// a trigger.
pub(crate) fn find_differing<'a>(schemas: &'a [Schema], sql: &str) -> Option<&'a str> {
    let mut used: BTreeSet<_> = words(sql).collect();
    // A table's first load records its key on one content after the other, while others may run.
    let is_key = |name: &str| name.starts_with(KEY_INDEX_PREFIX);
    let mut unused: Vec<_> =
        schemas.iter().flatten().filter(|(_, name, _)| !is_key(name)).collect();
    while let Some(index) =
        unused.iter().position(|(table, ..)| words(table).all(|word| used.contains(&word)))
    {
        let entry @ (table, _, definition) = unused.swap_remove(index);
        if !schemas.iter().all(|schema| schema.contains(entry)) {
            return Some(table);
        }
        if matches!(words(definition).nth(1).as_deref(), Some("view" | "trigger")) {
            used.extend(words(definition));
        }
    }
    None
}

/// Returns the words of a statement that reads or writes rows. One that only changes the schema has
/// none, because it must be able to make the contents equal again.
pub(crate) fn part_that_uses_rows(sql: &str) -> Option<String> {
    let all: Vec<_> = words(sql).collect();

    // The first word may be that of a comment.
    let verb = all.first().filter(|_| sql.trim_start().starts_with(char::is_alphabetic));
    match verb.map(String::as_str) {
        Some("alter" | "drop") => None,
        Some("create") => {
            let select = all.iter().position(|word| word == "as")?;
            all[..select].iter().any(|word| word == "table").then(|| all[select..].join(" "))
        }
        _ => Some(all.join(" ")),
    }
}

pub(crate) fn words(text: &str) -> impl Iterator<Item = String> {
    let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    words.filter(|word| !word.is_empty()).map(str::to_ascii_lowercase)
}
