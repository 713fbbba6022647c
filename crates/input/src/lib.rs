//! The parsers of what people write: addresses, paths, durations, log levels and files.
//!
//! Each kind of value has one parser, which files, options, variables and `NodeConfig` share. It
//! runs where the value is read, so that a mistake shows at once and not at the first failover.
//! Most kinds are a [`Format`], and [`table!`] defines the keys of a file in terms of those.
//!
//! This crate is internal to Outrigger, and any release may change it.
#![forbid(unsafe_code)]

mod address;
mod advice;
#[cfg(feature = "programs")]
mod config_file;
#[cfg(feature = "programs")]
pub mod csv;
mod duration;
mod error;
mod format;
#[cfg(feature = "programs")]
mod log_level;
mod name;
mod path;
#[cfg(feature = "pem")]
mod pem_file;
mod secret_file;
mod table;
mod text;
mod variable;

#[doc(hidden)]
pub use serde;

pub use address::{Address, AddressList, Host, join_address, split_address};
pub use advice::complete_commands;
#[cfg(feature = "programs")]
pub use config_file::{ConfigFile, parse_config, read_config};
pub use duration::{parse_duration, parse_seconds};
pub use error::{FileError, InvalidKey, ValueError};
pub use format::{Format, Opaque, read_string};
#[cfg(feature = "programs")]
pub use log_level::LogLevel;
pub use name::parse_name;
pub use path::{Absolute, parse_absolute, parse_path, shell_word};
#[cfg(feature = "pem")]
pub use pem_file::PemFile;
pub use secret_file::check_not_public;
pub use table::{Key, Table, closest, key_help, key_table};
#[doc(hidden)]
pub use table::{check_value, read_table, read_value};
pub use text::{decoded, read_text};
pub use variable::{unless_empty, variable};
