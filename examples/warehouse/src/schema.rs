//! Which statements cannot be trusted while the contents have different schemas.
//!
//! Nothing here parses SQL. A statement counts as using a table if it has the words of its name,
//! which may refuse too much, but leaves the other tables usable.

use std::collections::BTreeSet;

pub(crate) const SELECT_SCHEMA: &str =
    "SELECT tbl_name, sql FROM sqlite_schema WHERE sql IS NOT NULL";

/// The definitions of one content, each after the name of the table or view that it belongs to.
pub(crate) type Schema = BTreeSet<(String, String)>;

/// Returns a table that differs between the contents and that `sql` may use, be it through a view or
/// a trigger.
pub(crate) fn find_differing<'a>(schemas: &'a [Schema], sql: &str) -> Option<&'a str> {
    let mut used: BTreeSet<_> = words(sql).collect();
    let mut unused: Vec<_> = schemas.iter().flatten().collect();
    while let Some(index) =
        unused.iter().position(|(table, _)| words(table).all(|word| used.contains(&word)))
    {
        let entry @ (table, definition) = unused.swap_remove(index);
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

fn words(text: &str) -> impl Iterator<Item = String> {
    let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    words.filter(|word| !word.is_empty()).map(str::to_ascii_lowercase)
}
