//! Rewrites the CBOR of early 0.1 into the shapes of 0.1.
//!
//! Each function follows the path to the fields that changed. A search by name would not do,
//! because hosts and settings are keyed by names that users choose. A function returns `None` if a
//! field lacks its early shape, so that the values of other builds are refused.

use ciborium::Value;

pub(super) fn record(record: &mut Value) -> Option<()> {
    let (name, change) = variant(field(record, "change")?)?;
    match name {
        "RecordReports" => {
            each(field(change, "reports")?, |report| name_pair(report, ["shard", "report"]))
        }
        "PutHost" => program(change),
        "PutInstance" => rate_limit(field(change, "row")?),
        "OrderInstance" => rate_limit(change),
        "PutOperations" => each(change, operation),
        _ => None,
    }
}

pub(super) fn catalog(catalog: &mut Value) -> Option<()> {
    each(field(catalog, "hosts")?, program)?;
    each(field(catalog, "instances")?, rate_limit)?;
    each(field(catalog, "operations")?, operation)
}

pub(super) fn catalog_backup(backup: &mut Value) -> Option<()> {
    rename(backup, "unborn_shards", "uninitialized_shards")?;
    catalog(field(backup, "rows")?)
}

pub(super) fn agent_state(state: &mut Value) -> Option<()> {
    rename(state, "standing", "generation_state")?;

    let host = field(state, "host")?;
    if host.as_text()?.is_empty() {
        *host = Value::Null;
    }

    // The body stays as it is, and is converted when it is decoded.
    let backup = field(state, "catalog_backup")?;
    if field(backup, "body")?.as_bytes()?.is_empty() {
        *backup = Value::Null;
    }

    each(field(state, "specs")?, |spec| {
        rate_limit(spec)?;
        pairs_to_map(field(spec, "settings")?)?;
        program(spec)
    })
}

pub(super) fn restore_job(job: &mut Value) -> Option<()> {
    program(job)?;
    each(field(job, "instances")?, |target| name_pair(target, ["shard", "data_dir"]))?;

    let map = field(field(field(job, "plan")?, "layout")?, "map")?;
    if map.is_null() {
        return Some(());
    }
    let moves = field(map, "moves")?;
    if moves.is_null() { Some(()) } else { name_pair(moves, ["moved", "planned"]) }
}

pub(super) fn restore_task(task: &mut Value) -> Option<()> {
    name_pair(field(task, "follower")?, ["cluster", "time"])
}

fn operation(operation: &mut Value) -> Option<()> {
    each(field(operation, "steps")?, |step| match variant(step) {
        Some(("AddReplicas" | "AddShards", spec)) => cluster_spec(spec),
        Some(("Recover", recoveries)) => each(recoveries, rate_limit),
        _ => Some(()),
    })
}

fn cluster_spec(spec: &mut Value) -> Option<()> {
    each(field(spec, "hosts")?, program)?;
    pairs_to_map(field(spec, "rows")?)?;
    each(field(spec, "rows")?, rate_limit)?;
    zero_to_none(field(spec, "segment_bytes")?)?;
    pairs_to_map(field(spec, "settings")?)
}

/// Converts the field `program`, which was a list. The cluster file allowed one path at most.
fn program(parent: &mut Value) -> Option<()> {
    let program = field(parent, "program")?;
    *program = match program.as_array()?.as_slice() {
        [] => Value::Null,
        [path] => path.clone(),
        _ => return None,
    };
    Some(())
}

/// Converts the field `max_rate_bytes`, in which zero meant no limit.
fn rate_limit(parent: &mut Value) -> Option<()> {
    zero_to_none(field(parent, "max_rate_bytes")?)
}

fn zero_to_none(number: &mut Value) -> Option<()> {
    if number.as_integer()? == 0.into() {
        *number = Value::Null;
    }
    Some(())
}

fn pairs_to_map(list: &mut Value) -> Option<()> {
    let entries = list.as_array()?.iter().map(pair).collect::<Option<_>>()?;
    *list = Value::Map(entries);
    Some(())
}

/// Turns a pair into a struct with these fields.
fn name_pair(value: &mut Value, [first_name, second_name]: [&str; 2]) -> Option<()> {
    let (first, second) = pair(value)?;
    *value = Value::Map(vec![(first_name.into(), first), (second_name.into(), second)]);
    Some(())
}

fn pair(value: &Value) -> Option<(Value, Value)> {
    match value.as_array()?.as_slice() {
        [first, second] => Some((first.clone(), second.clone())),
        _ => None,
    }
}

fn rename(parent: &mut Value, old: &str, new: &str) -> Option<()> {
    entry(parent, old)?.0 = new.into();
    Some(())
}

fn field<'a>(parent: &'a mut Value, name: &str) -> Option<&'a mut Value> {
    Some(&mut entry(parent, name)?.1)
}

fn entry<'a>(parent: &'a mut Value, name: &str) -> Option<&'a mut (Value, Value)> {
    parent.as_map_mut()?.iter_mut().find(|(key, _)| key.as_text() == Some(name))
}

/// Returns the name and the contents of an enum's variant, unless it has no contents.
fn variant(value: &mut Value) -> Option<(&str, &mut Value)> {
    match value.as_map_mut()?.as_mut_slice() {
        [(name, contents)] => Some((name.as_text()?, contents)),
        _ => None,
    }
}

/// Converts each item of a list, or each value of a map.
fn each(collection: &mut Value, mut convert: impl FnMut(&mut Value) -> Option<()>) -> Option<()> {
    match collection {
        Value::Array(items) => items.iter_mut().try_for_each(convert),
        Value::Map(entries) => entries.iter_mut().try_for_each(|(_, value)| convert(value)),
        _ => None,
    }
}
