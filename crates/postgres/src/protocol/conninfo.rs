//! Connection strings, environment variables and the password file, as libpq understands them.
//!
//! `tokio-postgres` parses the string. It rejects libpq's keys for certificates and files, so those
//! are taken out first.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fmt, fs};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use tokio_postgres::config::{Config, Host};

type Environment = BTreeMap<String, String>;

const OWN_KEYS: &str = "sslmode sslrootcert sslcert sslkey channel_binding passfile";
const SOCKET_DIR: &str = "/var/run/postgresql";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
pub(crate) enum SslMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// One server of a connection string.
#[derive(Clone)]
pub(crate) struct Endpoint {
    /// A name, an address, or the directory of a Unix socket.
    pub(crate) host: String,
    /// What to connect to: `hostaddr`, or else the host.
    pub(crate) target: String,
    pub(crate) port: u16,
    pub(crate) timeout: Duration,
    pub(crate) ssl_mode: SslMode,
    /// All other settings, under the names of their environment variables.
    settings: Environment,
}

impl Endpoint {
    /// Returns the servers of a connection string, of which there is at least one.
    pub(crate) fn parse(text: &str) -> Result<Vec<Self>> {
        let variables = env::vars_os().map(|(name, it)| (name.into_string(), it.into_string()));
        Self::parse_in(text, variables.filter_map(|(name, it)| name.ok().zip(it.ok())).collect())
    }

    pub(crate) fn parse_in(text: &str, mut settings: Environment) -> Result<Vec<Self>> {
        let config = parse_config(text.trim(), &mut settings)?;
        let password = config.get_password().map(str::from_utf8).transpose()?;
        let values = [config.get_user(), password, config.get_dbname(), config.get_options()];
        let given = ["user", "password", "database", "options"].into_iter().zip(values);
        settings.extend(given.filter_map(|(key, value)| Some((variable(key), value?.into()))));
        settings.retain(|_, value| !value.is_empty());
        let setting = |key, default| settings.get(&variable(key)).map_or(default, String::as_str);
        let defaults: Config = format!("port={}", setting("port", "5432")).parse()?;
        let ports = if config.get_ports().is_empty() { &defaults } else { &config }.get_ports();
        let addresses = Vec::from_iter(config.get_hostaddrs().iter().map(ToString::to_string));
        let given = config.get_hosts().iter().map(|host| match host {
            Host::Tcp(name) => name.clone(),
            Host::Unix(dir) => dir.display().to_string(),
        });
        let fallback = setting("host", SOCKET_DIR).split(',').map(str::to_owned).collect();
        let hosts = [given.collect(), addresses.clone()].into_iter().find(|it| !it.is_empty());
        let hosts = hosts.unwrap_or(fallback);
        ensure!([1, hosts.len()].contains(&ports.len()), "give one port, or one for each host");
        let ssl_mode = SslMode::from_str(setting("sslmode", "prefer"), false);
        let ssl_mode = ssl_mode.ok().context("`sslmode` is invalid")?;
        let timeout = *config.get_connect_timeout().unwrap_or(&Duration::from_secs(5));
        let endpoints = hosts.into_iter().enumerate().map(|(index, host)| {
            let target = addresses.get(index).unwrap_or(&host).clone();
            let port = ports[index % ports.len()];
            Self { target, host, port, timeout, ssl_mode, settings: settings.clone() }
        });
        Ok(endpoints.collect())
    }

    pub(crate) fn setting(&self, key: &str) -> Option<&str> {
        self.settings.get(&variable(key)).map(String::as_str)
    }

    pub(crate) fn user(&self) -> &str {
        self.setting("user").or(self.settings.get("USER").map(String::as_str)).unwrap_or("postgres")
    }

    pub(super) fn requires_channel_binding(&self) -> bool {
        !matches!(self.setting("channel_binding"), None | Some("disable" | "prefer"))
    }

    /// Returns the file that a key names, or else libpq's default if that exists.
    pub(super) fn file(&self, key: &str, in_home: &str) -> Option<PathBuf> {
        let default = || Some(env::home_dir()?.join(in_home)).filter(|path| path.exists());
        self.setting(key).map(PathBuf::from).or_else(default)
    }

    /// The file is read each time, so a new password needs no restart.
    pub(crate) fn password(&self, database: &str) -> Result<Vec<u8>> {
        if let Some(password) = self.setting("password") {
            return Ok(password.into());
        }
        let path = self.file("passfile", ".pgpass");
        let path = path.context("it asks for a password; give one in .pgpass or PGPASSWORD")?;
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path:?}"))?;
        let is_private = fs::metadata(&path)?.permissions().mode() & 0o077 == 0;
        ensure!(is_private, "other users have access to {path:?}; run chmod 600 on it");
        let host = if self.host == SOCKET_DIR { "localhost" } else { &self.host };
        let wanted = [host, &self.port.to_string(), database, self.user()];
        let found = text.lines().map(password_fields).find_map(|fields| {
            let is_match = fields.iter().zip(wanted).all(|(it, wanted)| it == "*" || it == wanted);
            fields.into_iter().nth(4).filter(|_| is_match)
        });
        Ok(found.with_context(|| format!("{path:?} has no line for {}", wanted.join(":")))?.into())
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

fn variable(key: &str) -> String {
    format!("PG{}", key.replace('_', "").to_uppercase())
}

fn parse_config(text: &str, settings: &mut Environment) -> Result<Config> {
    let (mut rest, pairs, lone_key, separator) = match text.split_once("://") {
        Some(("postgres" | "postgresql", _)) => {
            let (base, query) = text.split_once('?').unwrap_or((text, ""));
            (format!("{base}?"), query.split_terminator('&').collect(), "postgres://?options", '&')
        }
        _ => (String::new(), keyword_pairs(text), "options", ' '),
    };
    for pair in pairs {
        let (key, value) = pair.split_once('=').unwrap_or_default();
        if let Some(key) = OWN_KEYS.split(' ').find(|own| *own == key.trim()) {
            // Under a key that it knows, the parser decodes this value, too.
            let decoded: Config = format!("{lone_key}={value}").parse()?;
            settings.insert(variable(key), decoded.get_options().unwrap_or_default().to_owned());
        } else {
            rest = format!("{rest}{pair}{separator}");
        }
    }
    Ok(rest.parse()?)
}

/// Splits `a=1 b = 'x y'` after each value, and leaves quotes and escapes as they are.
fn keyword_pairs(text: &str) -> Vec<&str> {
    let (mut value_length, mut is_escaped, mut is_quoted) = (None, false, false);
    let is_end = |letter: char| {
        let is_space = letter.is_whitespace() && !is_quoted && !is_escaped;
        is_quoted ^= letter == '\'' && !is_escaped && (is_quoted || value_length == Some(0));
        is_escaped = letter == '\\' && !is_escaped;
        let counted = value_length.map(|count| count + usize::from(!is_space));
        value_length = counted.or((letter == '=').then_some(0));
        value_length.take_if(|count| is_space && *count > 0).is_some()
    };
    text.split(is_end).collect()
}

fn password_fields(line: &str) -> Vec<String> {
    // No line has a NUL or a line break, so those stand in for the two escaped characters.
    let line = line.replace(r"\\", "\0").replace(r"\:", "\n").replace('\\', "");
    line.split(':').map(|field| field.replace('\0', "\\").replace('\n', ":")).collect()
}
