//! Clients of S3, Google Cloud Storage and Azure, with the credentials of the environment.

use std::env::{home_dir, vars_os};
use std::path::{Path, PathBuf};
use std::time::Duration;

use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::{ObjectStore, RetryConfig};

use super::{aws, http};
use crate::redact::without_password;

pub(super) type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The client's own timeout is effectively disabled, so that slow transfers can finish. The backend
/// cancels transfers that make no progress.
const TIMEOUT: &str = "1day";

pub(super) fn client(scheme: &str, url: &str) -> Result<Box<dyn ObjectStore>> {
    // This fails if the embedder has already installed a provider, which is then used.
    #[expect(deprecated, reason = "the provider that the cluster's connections use")]
    drop(rustls::crypto::ring::default_provider().install_default());

    // The default would hide an outage from `state` for three minutes.
    let retry = RetryConfig {
        max_retries: 2,
        retry_timeout: Duration::from_secs(10),
        ..RetryConfig::default()
    };

    // The builders share no trait.
    macro_rules! build {
        ($builder:expr, $settings:expr) => {{
            let mut builder = $builder;
            for (name, value) in $settings {
                // The settings include names that this provider does not know.
                if let Ok(key) = name.parse() {
                    builder = builder.with_config(key, without_unused_password(&name, value));
                }
            }
            let builder = builder.with_config("timeout".parse()?, TIMEOUT);
            let builder = builder.with_http_connector(http::Connector { adds_md5: scheme == "gs" });
            Box::new(builder.with_url(url).with_retry(retry).build()?)
        }};
    }

    Ok(match scheme {
        "gs" => build!(google_builder()?, variables("GOOGLE_")),
        "az" => build!(MicrosoftAzureBuilder::from_env(), variables("AZURE_")),
        _ => {
            let settings = aws::settings(variables("AWS_").collect())?;
            build!(aws::builder(&settings)?, settings)
        }
    })
}

/// Returns the variables with this prefix that are not empty, with their names in lower case.
fn variables(prefix: &str) -> impl Iterator<Item = (String, String)> {
    vars_os().filter_map(move |(name, value)| {
        let name = name.to_str()?;
        if !name.starts_with(prefix) || value.is_empty() {
            return None;
        }
        Some((name.to_ascii_lowercase(), value.into_string().ok()?))
    })
}

/// The HTTP client sends a URL's password only to a proxy, but logs every endpoint as it got it.
fn without_unused_password(name: &str, value: String) -> String {
    let is_endpoint = value.starts_with("http") && !name.contains("proxy");
    if is_endpoint { without_password(&value) } else { value }
}

pub(super) fn check_key(path: &Path) -> Result<()> {
    Ok(outrigger_wal::internals::disk::check_key(path)
        .map_err(|cause| format!("{}: {cause}", path.display()))?)
}

fn google_builder() -> Result<GoogleCloudStorageBuilder> {
    let builder = GoogleCloudStorageBuilder::from_env();
    let named = [GoogleConfigKey::ServiceAccount, GoogleConfigKey::ApplicationCredentials];
    let named = named.iter().find_map(|key| builder.get_config_value(key)).map(PathBuf::from);
    let default = || Some(home_dir()?.join(".config/gcloud/application_default_credentials.json"));
    if let Some(path) = named.or_else(default) {
        check_key(&path)?;
    }
    Ok(builder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_without_credentials_fails_at_its_first_request_only() {
        for (scheme, url) in [("s3", "s3://bucket/a/b"), ("gs", "gs://bucket/a")] {
            client(scheme, url).unwrap();
        }
        client("az", "az://container@account.blob.core.windows.net/a").unwrap();
    }
}
