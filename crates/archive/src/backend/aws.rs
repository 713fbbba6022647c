//! Finds S3 settings and credentials, with the same sources and precedence as the AWS tools.
//!
//! Environment variables come first, followed by the profile in the credentials file and in the
//! config file. If none of these provides credentials, the client uses the IAM role of its
//! container or machine.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use object_store::aws::AmazonS3Builder;
use object_store::{Certificate, ClientOptions};

use super::cloud::{Result, check_key};

/// Values by the name of their variable, in lower case.
type Settings = BTreeMap<String, String>;

const KEY_ID: &str = "aws_access_key_id";
const SECRET: &str = "aws_secret_access_key";
const TOKEN: &str = "aws_session_token";
const WEB_IDENTITY: &str = "aws_web_identity_token_file";
/// Roles that are assumed with other credentials, and single sign-on, are left to the AWS CLI.
const EXPORT: &str = "aws configure export-credentials --format process";

/// Adds the profile's settings, except those that an environment variable overrides.
pub(super) fn settings(mut settings: Settings) -> Result<Settings> {
    let has_identity = settings.contains_key(KEY_ID) || settings.contains_key(WEB_IDENTITY);
    let name = settings.get("aws_profile").or(settings.get("aws_default_profile"));
    let mut profile =
        read_profile(&settings, name.map_or("default", String::as_str), has_identity)?;

    let has = |key| profile.contains_key(key);
    if has_identity {
        profile.retain(|key, _| ![KEY_ID, SECRET, TOKEN].contains(&key.as_str()));
    } else if has("aws_sso_role_name") || (has("aws_role_arn") && !has(WEB_IDENTITY)) {
        settings.extend(run_process(EXPORT)?);
    } else if let Some(command) = profile.get("aws_credential_process")
        && !has(KEY_ID)
    {
        settings.extend(run_process(command)?);
    } else if let Some(name) = name
        && profile.is_empty()
    {
        return Err(
            format!("no file of the AWS tools that can be read has the profile {name}").into()
        );
    }
    for (theirs, ours) in [
        ("aws_default_region", "aws_region"),
        ("aws_endpoint", "aws_endpoint_url"),
        ("aws_ec2_metadata_service_endpoint", "aws_metadata_endpoint"),
    ] {
        if let Some(value) = settings.remove(theirs) {
            profile.insert(ours.to_owned(), value.trim_end_matches('/').to_owned());
        }
    }

    // Without a file, the client would ignore AWS_CONTAINER_CREDENTIALS_FULL_URI.
    profile.insert("aws_container_authorization_token_file".to_owned(), "/dev/null".to_owned());
    profile.extend(settings);
    Ok(profile)
}

/// Reads a profile from both files. If the environment has no credentials, the secret in a file is
/// used, so that file must be private.
fn read_profile(settings: &Settings, name: &str, has_identity: bool) -> Result<Settings> {
    let files =
        [("aws_config_file", ".aws/config"), ("aws_shared_credentials_file", ".aws/credentials")];

    let mut profile = Settings::new();
    for (variable, default) in files {
        let path = if let Some(path) = settings.get(variable) {
            PathBuf::from(path)
        } else if let Some(home) = std::env::home_dir() {
            home.join(default)
        } else {
            continue;
        };

        // Both files are optional, because the credentials may come from elsewhere.
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let entries = profile_entries(&text, name);
        if entries.contains_key(SECRET) && !has_identity {
            check_key(&path)?;
        }
        profile.extend(entries);
    }
    Ok(profile)
}

/// Returns a builder with those of the settings for which it has no key.
pub(super) fn builder(settings: &Settings) -> Result<AmazonS3Builder> {
    let endpoint = settings.get("aws_endpoint_url_s3").or(settings.get("aws_endpoint_url"));
    // Like the AWS tools, we allow plaintext if the endpoint begins with http://.
    let is_plain = endpoint.is_some_and(|url| url.starts_with("http://"));

    // The client would panic. The value is not shown, because it may hold a password.
    if !is_plain && endpoint.is_some_and(|url| !url.starts_with("https://")) {
        return Err("the endpoint of S3 must begin with http:// or https://".into());
    }

    let mut options = ClientOptions::new().with_allow_http(is_plain);
    if let Some(path) = settings.get("aws_ca_bundle") {
        let pem = std::fs::read(path)
            .map_err(|cause| format!("cannot read the certificates in {path}: {cause}"))?;
        for authority in Certificate::from_pem_bundle(&pem)? {
            options = options.with_root_certificate(authority);
        }
    }
    Ok(AmazonS3Builder::new().with_client_options(options))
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

fn profile_entries(text: &str, profile: &str) -> Settings {
    let headings = [format!("[{profile}]"), format!("[profile {profile}]")];
    let lines = text
        .lines()
        .map(str::trim)
        .skip_while(|line| headings.iter().all(|heading| heading != line));

    let entry = |line: &str| {
        let (key, value) = line.split_once('=')?;
        let key = key.trim().to_ascii_lowercase();
        Some((format!("aws_{}", key.trim_start_matches("aws_")), value.trim().to_owned()))
    };
    lines.skip(1).take_while(|line| !line.starts_with('[')).filter_map(entry).collect()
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
        credential_process = false HUSH"#;

    fn resolve(variables: &[(&str, &str)]) -> Result<[String; 3]> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, CONFIG).unwrap();
        let path = file.path().to_str().unwrap();
        let files = [("aws_config_file", path), ("aws_shared_credentials_file", "/dev/null")];
        let all = files.iter().chain(variables).map(|&(name, value)| (name.into(), value.into()));
        let mut found = settings(all.collect())?;
        Ok([KEY_ID, TOKEN, "aws_region"].map(|key| found.remove(key).unwrap_or_default()))
    }

    #[test]
    fn credentials_come_whole_from_the_first_source_that_has_any() {
        assert_eq!(resolve(&[]).unwrap(), ["file", "file", "a"]);
        assert_eq!(
            resolve(&[(KEY_ID, "own"), ("aws_default_region", "d")]).unwrap(),
            ["own", "", "d"]
        );
        assert_eq!(resolve(&[(WEB_IDENTITY, "token")]).unwrap(), ["", "", "a"]);
        assert_eq!(resolve(&[("aws_profile", "vault")]).unwrap(), ["process", "", "b"]);
    }

    #[test]
    fn a_profile_that_fails_is_not_replaced_by_the_role_of_the_machine() {
        for (profile, cause) in [("broken", "`false`, which"), ("typo", "profile typo")] {
            let error = resolve(&[("aws_profile", profile)]).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
