//! One-line descriptions of inputs, actions and configurations for the trace.

use outrigger_net::ShardConfig;
use outrigger_replica::internals::{Action, Event as CoreEvent, Input};

pub(crate) fn format_input(input: &Input) -> String {
    match input {
        Input::Frame { link, envelope, message, .. } => format!(
            "{link:?} e{:?} v{} s{:04x} {message:?}",
            envelope.epoch,
            envelope.version.0,
            envelope.session.0 & 0xFFFF
        ),
        Input::Io(op, Ok(_)) => format!("done {op:?}"),
        Input::Config { config, .. } => format!("config {}", format_config(config)),
        Input::LogTruncated(result) => match result.as_ref() {
            Ok(recovered) => format!("truncated, log ends at {}", recovered.end),
            Err(error) => format!("not truncated: {error}"),
        },
        other => format!("{other:?}"),
    }
}

pub(crate) fn format_action(action: &Action) -> String {
    match action {
        Action::Io(op, io) => {
            let name = format!("{io:?}");
            format!("io {op:?} {}", name.chars().take(90).collect::<String>())
        }
        Action::Send { link, envelope, message, .. } => {
            format!("send {link:?} e{:?} v{} {message:?}", envelope.epoch, envelope.version.0)
        }
        Action::SwapConfig { expected, new } => {
            format!("swap {} -> {}", expected.0, format_config(new))
        }
        Action::Apply(blocks) => format!("apply {} blocks", blocks.len()),
        Action::Event(CoreEvent::LogTruncated(saved)) => {
            format!("truncated from {} to {}", saved.from, saved.to)
        }
        other => format!("{other:?}"),
    }
}

pub(crate) fn format_config(config: &ShardConfig) -> String {
    let replicas: Vec<String> = config
        .replicas
        .iter()
        .map(|replica| {
            let mark = if replica.is_member { "+" } else { "-" };
            let durable = replica.durable;
            format!(
                "n{}{mark}@{}:{}",
                replica.instance.0.wrapping_sub(1),
                durable.epoch,
                durable.lsn
            )
        })
        .collect();

    format!(
        "v{} e{} primary n{} [{}]",
        config.version.0,
        config.epoch,
        config.primary.0.wrapping_sub(1),
        replicas.join(" ")
    )
}
