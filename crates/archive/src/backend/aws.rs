//! Finds S3 settings and credentials, with the same sources and precedence as the AWS tools.
//!
//! Environment variables come first, followed by the profile in the credentials file and in the
//! config file. If none of these provides credentials, the client uses the IAM role of its
//! container or machine. Whatever chooses an endpoint or an identity is either followed or refused.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use object_store::aws::{AmazonS3Builder, Checksum};
use object_store::{Certificate, ClientOptions};
use outrigger_input::{PemFile, parse_path};

use super::cloud::{Result, check_key};
use super::profile::{ProfileFile, Section};

/// Values by the name of their variable, in lower case.
type Settings = BTreeMap<String, String>;

const KEY_ID: &str = "aws_access_key_id";
const SECRET: &str = "aws_secret_access_key";
const TOKEN: &str = "aws_session_token";
const STATIC_KEYS: [&str; 3] = [KEY_ID, SECRET, TOKEN];
const WEB_IDENTITY: &str = "aws_web_identity_token_file";
const ROLE: &str = "aws_role_arn";
const PROCESS: &str = "aws_credential_process";
const ENDPOINT: &str = "aws_endpoint_url";
const S3_ENDPOINT: &str = "aws_endpoint_url_s3";
const STS_ENDPOINT: &str = "aws_endpoint_url_sts";
/// Roles that are assumed with other credentials, and single sign-on, are left to the AWS CLI.
const EXPORT: &str = "aws configure export-credentials --format process";
/// Each of these makes the AWS tools derive another endpoint than the client would.
const ENDPOINT_SWITCHES: [&str; 4] = [
    "aws_use_fips_endpoint",
    "aws_use_dualstack_endpoint",
    "aws_s3.use_dualstack_endpoint",
    "aws_s3.use_accelerate_endpoint",
];
/// How the regions begin that are not below `amazonaws.com`.
const OTHER_PARTITIONS: [&str; 4] = ["cn-", "eusc-", "us-iso", "eu-iso"];

/// Adds the profile's settings, except those that an environment variable overrides.
pub(super) fn settings(mut variables: Settings) -> Result<Settings> {
    for (theirs, ours) in [
        ("aws_default_region", "aws_region"),
        ("aws_endpoint", ENDPOINT),
        ("aws_ec2_metadata_service_endpoint", "aws_metadata_endpoint"),
    ] {
        if let Some(value) = variables.remove(theirs) {
            variables.entry(ours.to_owned()).or_insert(value.trim_end_matches('/').to_owned());
        }
    }

    let profile = Profile::read(&variables)?;
    let mut settings = profile.settings.clone();
    settings.retain(|key, _| !STATIC_KEYS.contains(&key.as_str()));
    if let Some(endpoint) = settings.remove("aws_ec2_metadata_service_endpoint") {
        settings
            .insert("aws_metadata_endpoint".to_owned(), endpoint.trim_end_matches('/').to_owned());
    }

    // The variable for all services comes before the profile's entry for a single one.
    if variables.contains_key(ENDPOINT) {
        settings.retain(|key, _| ![S3_ENDPOINT, STS_ENDPOINT].contains(&key.as_str()));
    }

    // Without a file, the client would ignore AWS_CONTAINER_CREDENTIALS_FULL_URI.
    settings.insert("aws_container_authorization_token_file".to_owned(), "/dev/null".to_owned());
    let has_identity = variables.contains_key(KEY_ID) || variables.contains_key(WEB_IDENTITY);
    settings.extend(variables);
    if !has_identity {
        settings.retain(|key, _| !STATIC_KEYS.contains(&key.as_str()));
        settings.extend(profile.credentials()?);
    }

    choose_endpoints(&mut settings)?;
    Ok(settings)
}

fn is_on(settings: &Settings, key: &str) -> bool {
    settings.get(key).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Refuses the settings with which the client would reach another endpoint than the AWS tools.
fn choose_endpoints(settings: &mut Settings) -> Result<()> {
    if is_on(settings, "aws_ignore_configured_endpoint_urls") {
        settings.retain(|key, _| !key.starts_with(ENDPOINT));
    }

    let mut needed = vec![S3_ENDPOINT];
    if settings.contains_key(WEB_IDENTITY) && !settings.contains_key(KEY_ID) {
        if !settings.contains_key(ROLE) {
            return Err("a web identity needs its role: set AWS_ROLE_ARN or `role_arn`".into());
        }
        needed.push(STS_ENDPOINT);
    }

    let region = settings.get("aws_region").cloned().unwrap_or_default();
    let is_elsewhere = OTHER_PARTITIONS.iter().any(|prefix| region.starts_with(prefix));
    let switch = ENDPOINT_SWITCHES.into_iter().find(|switch| is_on(settings, switch));
    for key in needed {
        if let Some(endpoint) = settings.get(key).or(settings.get(ENDPOINT)).cloned() {
            settings.insert(key.to_owned(), endpoint);
            continue;
        }

        let cause = match switch {
            Some(switch) => format!("`{}`", switch.trim_start_matches("aws_")),
            None if is_elsewhere => format!("the region {region}"),
            None => continue,
        };
        let variable = key.to_ascii_uppercase();
        return Err(format!("the endpoint for {cause} is not known here; set {variable}").into());
    }
    Ok(())
}

/// A profile, from both files.
struct Profile {
    /// What the credentials file says comes before the config file.
    settings: Settings,
    /// The parts from the two files, with their paths.
    credentials: (Settings, PathBuf),
    config: (Settings, PathBuf),
}

impl Profile {
    fn read(variables: &Settings) -> Result<Self> {
        let named = match (variables.get("aws_profile"), variables.get("aws_default_profile")) {
            (Some(one), Some(other)) if one != other => {
                return Err("AWS_PROFILE and AWS_DEFAULT_PROFILE differ; unset one".into());
            }
            (one, other) => one.or(other),
        };
        let name = named.map_or("default", String::as_str);

        let config_path = file_path(variables, "aws_config_file", ".aws/config")?;
        let credentials_path =
            file_path(variables, "aws_shared_credentials_file", ".aws/credentials")?;
        let config_file = ProfileFile::read(&config_path)?;
        let credentials_file = ProfileFile::read(&credentials_path)?;

        let plain = config_file.section("default").filter(|_| name == "default");
        let in_config = config_file.section(&format!("profile {name}"));
        if plain.is_some() && in_config.is_some() {
            let path = config_path.display();
            return Err(format!("{path} has both [default] and [profile default]; keep one").into());
        }
        let in_config = in_config.or(plain);
        let in_credentials = credentials_file.section(name);
        if named.is_some() && in_config.is_none() && in_credentials.is_none() {
            return Err(format!(
                "no file of the AWS tools that can be read has the profile {name}"
            )
            .into());
        }

        let config = as_settings(in_config, &config_path)?;
        let credentials = as_settings(in_credentials, &credentials_path)?;
        let mut settings = config.clone();
        settings.extend(credentials.clone());

        // A plugin of the CLI reads the endpoint of a service from the profile itself.
        let mut services = settings.clone();
        if let Some(name) = settings.get("aws_services") {
            let section = config_file.section(&format!("services {name}"));
            let missing = || format!("{} has no section [services {name}]", config_path.display());
            services.extend(as_settings(Some(section.ok_or_else(missing)?), &config_path)?);
        }
        for (nested, key) in
            [("aws_s3.endpoint_url", S3_ENDPOINT), ("aws_sts.endpoint_url", STS_ENDPOINT)]
        {
            settings.extend(services.remove(nested).map(|url| (key.to_owned(), url)));
        }

        Ok(Self {
            settings,
            credentials: (credentials, credentials_path),
            config: (config, config_path),
        })
    }

    /// Returns the keys from the first source that the AWS tools would use. It has none if the
    /// client is to get them itself, for a web identity or for the role of its machine.
    fn credentials(&self) -> Result<Settings> {
        let has = |key| self.settings.contains_key(key);
        if has(WEB_IDENTITY) {
            return Ok(Settings::new());
        }
        if [ROLE, "aws_sso_role_name", "aws_sso_account_id", "aws_login_session"]
            .into_iter()
            .any(has)
        {
            return run_process(EXPORT);
        }

        let has_keys = |part: &Settings| STATIC_KEYS.iter().any(|key| part.contains_key(*key));
        let (part, path) = match self.settings.get(PROCESS) {
            _ if has_keys(&self.credentials.0) => &self.credentials,
            Some(command) => return run_process(command),
            None => &self.config,
        };
        if !has_keys(part) {
            return Ok(Settings::new());
        }

        // The secret in this file is used, so the file must be private.
        check_key(path)?;
        let mut keys = part.clone();
        keys.retain(|key, _| STATIC_KEYS.contains(&key.as_str()));
        Ok(keys)
    }
}

fn file_path(variables: &Settings, variable: &str, default: &str) -> Result<PathBuf> {
    let Some(path) = variables.get(variable) else {
        return Ok(std::env::home_dir().map(|home| home.join(default)).unwrap_or_default());
    };
    Ok(parse_path(path).map_err(|cause| format!("{}: {cause}", variable.to_ascii_uppercase()))?)
}

/// Gives the keys of a section the names of their variables.
fn as_settings(section: Option<&Section>, path: &Path) -> Result<Settings> {
    let mut settings = Settings::new();
    for (key, value) in section.into_iter().flatten().filter(|(_, value)| !value.is_empty()) {
        // The CLI takes such a comment for a part of the value, and the SDKs do not.
        let has_comment = value.split_whitespace().skip(1).any(|word| word.starts_with(['#', ';']));
        if has_comment && key != "credential_process" {
            let path = path.display();
            return Err(
                format!("{path}: put the comment after `{key}` on a line of its own").into()
            );
        }
        settings.insert(format!("aws_{}", key.trim_start_matches("aws_")), value.clone());
    }
    Ok(settings)
}

/// Returns a builder with those of the settings for which it has no key.
pub(super) fn builder(settings: &Settings) -> Result<AmazonS3Builder> {
    let endpoint = settings.get(S3_ENDPOINT);
    // Like the AWS tools, we allow plaintext if the endpoint begins with http://.
    let is_plain = endpoint.is_some_and(|url| url.starts_with("http://"));

    // The client would panic. The value is not shown, because it may hold a password.
    if !is_plain && endpoint.is_some_and(|url| !url.starts_with("https://")) {
        return Err("the endpoint of S3 must begin with http:// or https://".into());
    }

    let mut options = ClientOptions::new().with_allow_http(is_plain);
    if let Some(path) = settings.get("aws_ca_bundle") {
        for authority in PemFile::read(Path::new(path))?.certificates()? {
            options = options.with_root_certificate(Certificate::from_der(&authority)?);
        }
    }

    // A bucket with Object Lock takes no write without a checksum. The AWS tools send one too, and
    // have this setting for the stores that reject it.
    let builder = AmazonS3Builder::new().with_client_options(options);
    match settings.get("aws_request_checksum_calculation") {
        Some(choice) if choice.eq_ignore_ascii_case("when_required") => Ok(builder),
        _ => Ok(builder.with_checksum_algorithm(Checksum::SHA256)),
    }
}

/// Returns the credentials that a command prints, in the format of `credential_process`.
fn run_process(command: &str) -> Result<Settings> {
    let output = Command::new("/bin/sh").args(["-c", command]).output()?;
    // Output that is not JSON has no credentials, which is reported below.
    let printed: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let fields = [(KEY_ID, "AccessKeyId"), (SECRET, "SecretAccessKey"), (TOKEN, "SessionToken")];

    let mut credentials = Settings::new();
    for (key, field) in fields {
        if let Some(value) = printed[field].as_str() {
            credentials.insert(key.to_owned(), value.to_owned());
        }
    }

    if output.status.success() && credentials.contains_key(SECRET) {
        return Ok(credentials);
    }

    // Only the program is named, because its arguments and its output may hold secrets.
    let program = command.split(' ').next().unwrap_or_default();
    let status = output.status;
    Err(format!("the profile gets its credentials from `{program}`, which gave none ({status})")
        .into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = r#"[default]
        region = a
        aws_access_key_id = file
        aws_session_token = file
        [profile vault]
        region = b
        # region = c
        credential_process = echo '{"Version": 1, "AccessKeyId": "process", "SecretAccessKey": "s"}'
        [profile broken]
        credential_process = false HUSH
        [profile own]
        endpoint_url = http://general
        services = own
        [services own]
        s3 =
          endpoint_url = http://for-s3
        [profile dangling]
        services = missing
        [profile commented]
        endpoint_url = http://a # b"#;

    fn resolve(variables: &[(&str, &str)]) -> Result<[String; 3]> {
        resolve_keys(variables, [KEY_ID, TOKEN, "aws_region"])
    }

    fn resolve_keys<const N: usize>(
        variables: &[(&str, &str)],
        keys: [&str; N],
    ) -> Result<[String; N]> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, CONFIG).unwrap();
        let path = file.path().to_str().unwrap();
        let files = [("aws_config_file", path), ("aws_shared_credentials_file", "/dev/null")];
        let all = files.iter().chain(variables).map(|&(name, value)| (name.into(), value.into()));
        let mut found = settings(all.collect())?;
        Ok(keys.map(|key| found.remove(key).unwrap_or_default()))
    }

    #[test]
    fn credentials_come_whole_from_the_first_source_that_has_any() {
        assert_eq!(resolve(&[]).unwrap(), ["file", "file", "a"]);
        assert_eq!(
            resolve(&[(KEY_ID, "own"), ("aws_default_region", "d")]).unwrap(),
            ["own", "", "d"]
        );
        assert_eq!(resolve(&[(WEB_IDENTITY, "token"), (ROLE, "role")]).unwrap(), ["", "", "a"]);
        assert_eq!(resolve(&[("aws_profile", "vault")]).unwrap(), ["process", "", "b"]);
    }

    #[test]
    fn a_profile_that_fails_is_not_replaced_by_the_role_of_the_machine() {
        for (profile, cause) in [("broken", "`false`, which"), ("typo", "profile typo")] {
            let error = resolve(&[("aws_profile", profile)]).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn the_endpoint_is_that_of_the_aws_tools() {
        let own = ("aws_profile", "own");
        for (variables, expected) in [
            (&[own][..], "http://for-s3"),
            (&[own, (ENDPOINT, "http://variable")], "http://variable"),
            (&[own, ("aws_ignore_configured_endpoint_urls", "true")], ""),
            (&[("aws_region", "cn-north-1"), (ENDPOINT, "https://cn")], "https://cn"),
        ] {
            assert_eq!(resolve_keys(variables, [S3_ENDPOINT]).unwrap(), [expected]);
        }
    }

    #[test]
    fn settings_that_would_lead_elsewhere_are_refused() {
        for (variables, cause) in [
            (&[("aws_profile", "dangling")][..], "no section [services missing]"),
            (&[("aws_profile", "commented")], "comment after `endpoint_url`"),
            (&[("aws_profile", "typo"), (KEY_ID, "own")], "profile typo"),
            (&[("aws_region", "eusc-de-east-1")], "set AWS_ENDPOINT_URL_S3"),
            (&[("aws_use_fips_endpoint", "True")], "`use_fips_endpoint`"),
            (&[(WEB_IDENTITY, "token")], "needs its role"),
        ] {
            let error = resolve(variables).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
