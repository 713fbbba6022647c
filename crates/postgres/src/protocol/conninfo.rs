//! Connection strings, environment variables and the password file, as libpq understands them.
//!
//! `tokio-postgres` parses the string. It rejects libpq's keys for certificates and files, so those
//! are taken out first.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fmt, fs};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use outrigger_input::read_text;
use tokio_postgres::config::{Config, Host};

/// Settings under the names of libpq's environment variables, such as `PGUSER`.
pub(crate) type Environment = BTreeMap<String, String>;

/// The keys that we parse ourselves, and do not pass to `tokio-postgres`.
const OWN_KEYS: [&str; 10] = [
    "sslmode",
    "sslrootcert",
    "sslcrl",
    "sslcrldir",
    "sslcert",
    "sslkey",
    "channel_binding",
    "passfile",
    "require_auth",
    "gssencmode",
];
/// Keys of libpq that are safe to ignore.
const IGNORED_KEYS: [&str; 9] = [
    "client_encoding",
    "fallback_application_name",
    "gsslib",
    "keepalives_count",
    "krbsrvname",
    "ssl_min_protocol_version",
    "sslcompression",
    "sslsni",
    "target_session_attrs",
];
/// The values of `require_auth`.
const LOGIN_METHODS: [&str; 7] =
    ["none", "password", "md5", "scram-sha-256", "gss", "sspi", "oauth"];
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
const SOCKET_DIR: &str = "/var/run/postgresql";

/// From the weakest to the strictest.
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
        // `env::vars` would panic on a variable that is not UTF-8.
        let home = env::home_dir().map(|home| ("HOME".into(), home.into_os_string()));
        let environment = env::vars_os()
            .chain(home)
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect();
        Self::parse_in(text, environment)
    }

    /// As [`Self::parse`], with defaults from `settings` instead of this process's environment and
    /// home directory.
    pub(crate) fn parse_in(text: &str, mut settings: Environment) -> Result<Vec<Self>> {
        let config = parse_config(text.trim(), &mut settings)?;
        let password = config.get_password().map(str::from_utf8).transpose()?;
        for (key, value) in [
            ("user", config.get_user()),
            ("password", password),
            ("database", config.get_dbname()),
            ("options", config.get_options()),
        ] {
            if let Some(value) = value {
                settings.insert(variable(key), value.to_owned());
            }
        }
        settings.retain(|_, value| !value.is_empty());
        let setting = |key, default| settings.get(&variable(key)).map_or(default, String::as_str);

        let hosts = hosts(&config, setting("host", SOCKET_DIR))?;
        let defaults: Config = format!("port={}", setting("port", "5432")).parse()?;
        let ports = match config.get_ports() {
            [] => defaults.get_ports(),
            given => given,
        };
        ensure!(
            ports.len() == 1 || ports.len() == hosts.len(),
            "give one port, or one for each host"
        );

        let is_gss_optional = matches!(setting("gssencmode", "prefer"), "disable" | "prefer");
        ensure!(is_gss_optional, "GSSAPI is not supported; use `sslmode` instead of `gssencmode`");
        for entry in setting("require_auth", "").split_terminator(',') {
            let method = entry.strip_prefix('!').unwrap_or(entry);
            ensure!(LOGIN_METHODS.contains(&method), "`require_auth` has no method {method:?}");
        }

        ensure!(
            setting("sslcrldir", "").is_empty(),
            "`sslcrldir` and PGSSLCRLDIR are not supported; put the revocation lists into one file, \
             and name it with `sslcrl`"
        );
        if let Some(lists) = settings.get(&variable("sslcrl")) {
            let is_missing = matches!(Path::new(lists).try_exists(), Ok(false));
            ensure!(!is_missing, "the revocation list {lists:?} does not exist");
        }

        let ignore_case = false;
        let default_mode = if setting("requiressl", "") == "1" { "require" } else { "prefer" };
        let Ok(ssl_mode) = SslMode::from_str(setting("sslmode", default_mode), ignore_case) else {
            bail!("`sslmode` must be disable, allow, prefer, require, verify-ca or verify-full");
        };
        let timeout = config.get_connect_timeout().copied().unwrap_or(DEFAULT_TIMEOUT);

        let endpoints = hosts.into_iter().enumerate().map(|(index, host)| {
            let target = match config.get_hostaddrs().get(index) {
                Some(address) => address.to_string(),
                None => host.clone(),
            };
            let port = ports[index % ports.len()];
            Self { target, host, port, timeout, ssl_mode, settings: settings.clone() }
        });
        Ok(endpoints.collect())
    }

    pub(crate) fn setting(&self, key: &str) -> Option<&str> {
        self.settings.get(&variable(key)).map(String::as_str)
    }

    pub(crate) fn user(&self) -> &str {
        let system_user = self.settings.get("USER").map(String::as_str);
        self.setting("user").or(system_user).unwrap_or("postgres")
    }

    pub(super) fn requires_channel_binding(&self) -> bool {
        !matches!(self.setting("channel_binding"), None | Some("disable" | "prefer"))
    }

    /// Checks a method against `require_auth`, which lists those to allow, or with `!` to forbid.
    pub(super) fn permit_login(&self, method: &str) -> Result<()> {
        let entries = || self.setting("require_auth").unwrap_or_default().split_terminator(',');
        let is_forbidden = entries().any(|entry| entry.strip_prefix('!') == Some(method));
        let is_allowed =
            entries().any(|entry| entry == method) || entries().all(|entry| entry.starts_with('!'));

        ensure!(
            is_allowed && !is_forbidden,
            "`require_auth` forbids the server's method `{method}`"
        );
        Ok(())
    }

    /// Returns whether a connection proves who the server is. A Unix socket never has TLS.
    pub(super) fn is_verified(&self) -> bool {
        self.ssl_mode == SslMode::VerifyFull && !self.target.starts_with('/')
    }

    /// Returns the file that a key names, or else libpq's default if that exists.
    pub(super) fn file(&self, key: &str, in_home: &str) -> Option<PathBuf> {
        if let Some(path) = self.setting(key) {
            return Some(path.into());
        }

        let default = Path::new(self.settings.get("HOME")?).join(in_home);
        default.exists().then_some(default)
    }

    /// Looks up the password. Its file is read each time, so a new one needs no restart.
    pub(crate) fn password(&self, database: &str) -> Result<Vec<u8>> {
        if let Some(password) = self.setting("password") {
            return Ok(password.into());
        }

        let path = self
            .file("passfile", ".pgpass")
            .context("the server asks for a password; give one in .pgpass or PGPASSWORD")?;
        let text = read_text(&path)?;
        let is_private = fs::metadata(&path)?.permissions().mode() & 0o077 == 0;
        ensure!(is_private, "other users have access to {path:?}; run chmod 600 on it");

        // Each line is `host:port:database:user:password`, and the first match counts.
        let host = if self.host == SOCKET_DIR { "localhost" } else { &self.host };
        let wanted = [host, &self.port.to_string(), database, self.user()];
        for line in text.lines() {
            let fields = password_fields(line);
            let is_match =
                fields.iter().zip(wanted).all(|(field, wanted)| field == "*" || field == wanted);
            if is_match && let Some(password) = fields.get(wanted.len()) {
                return Ok(password.as_bytes().to_vec());
            }
        }
        bail!("{path:?} has no line for {}", wanted.join(":"))
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// Returns the environment variable that stands for a key of a connection string.
fn variable(key: &str) -> String {
    format!("PG{}", key.replace('_', "").to_uppercase())
}

fn hosts(config: &Config, default: &str) -> Result<Vec<String>> {
    let name = |host: &Host| match host {
        Host::Tcp(name) => name.clone(),
        Host::Unix(dir) => dir.display().to_string(),
    };

    let given: Vec<String> = match (config.get_hosts(), config.get_hostaddrs()) {
        ([], []) => default.split(',').map(str::to_owned).collect(),
        ([], addresses) => addresses.iter().map(ToString::to_string).collect(),
        (hosts, _) => hosts.iter().map(name).collect(),
    };

    let parse = |host: &String| match host.trim_start() {
        socket_dir if socket_dir.starts_with('/') => Ok(socket_dir.to_owned()),
        host => outrigger_input::Host::parse(host),
    };
    Ok(given.iter().map(parse).collect::<Result<_, _>>()?)
}

/// Moves the values of [`OWN_KEYS`] into `settings`, and parses the rest of the string.
fn parse_config(text: &str, settings: &mut Environment) -> Result<Config> {
    let rest = if text.starts_with("postgres://") || text.starts_with("postgresql://") {
        let (base, query) = text.split_once('?').unwrap_or((text, ""));
        let pairs = take_own_keys(query.split_terminator('&'), "postgres://?", settings)?;
        let query: String = pairs.iter().map(|pair| format!("{pair}&")).collect();
        format!("{base}?{query}")
    } else {
        let pairs = take_own_keys(keyword_pairs(text), "", settings)?;
        pairs.iter().map(|pair| format!("{pair} ")).collect()
    };
    Ok(rest.parse()?)
}

/// Returns the pairs that remain. `prefix` turns one pair into a whole string of the same syntax.
fn take_own_keys<'a>(
    pairs: impl IntoIterator<Item = &'a str>,
    prefix: &str,
    settings: &mut Environment,
) -> Result<Vec<&'a str>> {
    let mut remaining = Vec::new();
    for pair in pairs {
        let (key, value) = pair.split_once('=').unwrap_or_default();
        let key = key.trim();

        if OWN_KEYS.contains(&key) {
            // The parser undoes quotes and escapes for us, if the value has a key that it knows.
            let decoded: Config = format!("{prefix}options={value}").parse()?;
            settings.insert(variable(key), decoded.get_options().unwrap_or_default().to_owned());
        } else if !IGNORED_KEYS.contains(&key) {
            remaining.push(pair);
        }
    }
    Ok(remaining)
}

/// Splits `a=1 b = 'x y'` after each value, and leaves quotes and escapes as they are.
fn keyword_pairs(text: &str) -> Vec<&str> {
    #[derive(Clone, Copy)]
    enum Place {
        Key,
        BeforeValue,
        Value,
        QuotedValue,
    }

    let mut pairs = Vec::new();
    let mut start = 0;
    let mut place = Place::Key;
    let mut letters = text.char_indices();

    while let Some((index, letter)) = letters.next() {
        place = match (place, letter) {
            (Place::Key, '=') => Place::BeforeValue,
            (Place::BeforeValue, '\'') => Place::QuotedValue,
            (Place::BeforeValue, _) if !letter.is_whitespace() => Place::Value,
            (Place::QuotedValue, '\'') => Place::Value,
            (Place::Value, _) if letter.is_whitespace() => {
                pairs.push(&text[start..index]);
                start = index + letter.len_utf8();
                Place::Key
            }
            _ => place,
        };

        // An escaped letter has no special meaning.
        if letter == '\\' {
            letters.next();
        }
    }

    pairs.push(&text[start..]);
    pairs
}

fn password_fields(line: &str) -> Vec<String> {
    // No line has a NUL or a line break, so those stand in for the two escaped characters.
    let line = line.replace(r"\\", "\0").replace(r"\:", "\n").replace('\\', "");
    line.split(':').map(|field| field.replace('\0', "\\").replace('\n', ":")).collect()
}
