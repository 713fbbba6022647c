//! The requests to a node.

/// Serves the requests to a node, whose state the function `$rows` reads, and then shuts it down.
/// The function `$reply` simplifies the reply to a write.
///
/// A generic function would have to name the bounds of `Node`, which differ between releases.
macro_rules! run {
    ($node:expr, $rows:expr) => {
        $crate::node::run!($node, $rows, std::convert::identity)
    };
    ($node:expr, $rows:expr, $reply:expr) => {{
        use outrigger::{ReadLevel, WriteOptions};
        use serde_json::{from_value, json};

        let node = $node;
        $crate::serve(|verb, argument| {
            let blocking = node.blocking();
            Ok(match verb {
                "init" => json!(blocking.init()?),
                "write" => {
                    let (command, name): ($crate::Change, Option<(u64, u64)>) =
                        from_value(argument)?;
                    let mut options = WriteOptions::new();
                    if let Some((session, sequence)) = name {
                        options = options.once(session.into(), sequence);
                    }
                    let written = blocking.write_with(command, options)?;
                    json!([$reply(written.reply), written.token.to_string()])
                }
                "rows" => match argument.as_str() {
                    Some(token) => json!(blocking.read(ReadLevel::Token(token.parse()?), $rows)?),
                    None => json!(blocking.read(ReadLevel::Linearizable, $rows)?),
                },
                "snapshot" => json!(blocking.take_snapshot()?),
                "mark" => json!(blocking.create_restore_point(&from_value::<String>(argument)?)?),
                "members" => blocking.members().iter().map(|it| json!(it.address)).collect(),
                "status" => {
                    let status = node.status().borrow().clone();
                    json!({
                        "ready": status.readiness.is_ready(),
                        "role": format!("{:?}", status.role),
                        "why": format!("{:?}", (status.readiness, status.waiting, status.failed)),
                    })
                }
                _ => return Err(format!("there is no verb {verb}").into()),
            })
        })?;
        Ok(node.blocking().shutdown()?)
    }};
}

pub(crate) use run;
