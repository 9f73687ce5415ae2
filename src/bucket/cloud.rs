//! Clients of the clouds, from their usual variables.
//!
//! Without credentials, each client asks the metadata service of its cloud, as on a machine with a
//! role. That happens at the first request, not here.

use std::{env, str::FromStr, time::Duration};

use axum::http::Uri;
use object_store::{
    ObjectStore, RetryConfig, aws::AmazonS3Builder, azure::MicrosoftAzureBuilder,
    gcp::GoogleCloudStorageBuilder,
};

use crate::config::Cloud;

/// Number of times that a request is repeated. The default of ten would hide a failure for minutes.
const MAX_RETRIES: usize = 3;

/// Time after which a request is not repeated again.
const RETRY_TIMEOUT: Duration = Duration::from_secs(40);

/// Returns a client of a bucket.
pub(super) fn open(cloud: Cloud, bucket: &str) -> Result<Box<dyn ObjectStore>, String> {
    let retry = RetryConfig {
        max_retries: MAX_RETRIES,
        retry_timeout: RETRY_TIMEOUT,
        ..Default::default()
    };
    let store: object_store::Result<Box<dyn ObjectStore>> = match cloud {
        Cloud::S3 => {
            let builder = configure(AmazonS3Builder::new(), "AWS_", AmazonS3Builder::with_config)?;
            builder.with_bucket_name(bucket).with_retry(retry).build().map(|it| Box::new(it) as _)
        }
        Cloud::Google => {
            let builder = GoogleCloudStorageBuilder::new();
            let builder = configure(builder, "GOOGLE_", GoogleCloudStorageBuilder::with_config)?;
            builder.with_bucket_name(bucket).with_retry(retry).build().map(|it| Box::new(it) as _)
        }
        Cloud::Azure => {
            let builder = MicrosoftAzureBuilder::new();
            let builder = configure(builder, "AZURE_", MicrosoftAzureBuilder::with_config)?;
            builder
                .with_container_name(bucket)
                .with_retry(retry)
                .build()
                .map(|it| Box::new(it) as _)
        }
    };
    store.map_err(|error| error.to_string())
}

/// Gives a builder the variables with a prefix. `from_env` would pass them on unchecked, and the
/// client panics at a request whose URL or headers they make invalid.
fn configure<B, K: FromStr>(
    mut builder: B,
    prefix: &str,
    set: impl Fn(B, K, String) -> B,
) -> Result<B, String> {
    for (name, value) in env::vars_os() {
        let (Some(name), Some(value)) = (name.to_str(), value.to_str()) else { continue };
        // Azure's App Service names its metadata service so.
        let is_own = name.starts_with(prefix) || (prefix, name) == ("AZURE_", "IDENTITY_ENDPOINT");
        let Some(key) = name.to_ascii_lowercase().parse().ok().filter(|_| is_own) else { continue };
        let value = checked(name, value)?;
        if value.is_empty() {
            continue;
        }
        // Whoever writes http:// has chosen it.
        if let (true, Ok(key)) = (value.starts_with("http://"), "allow_http".parse()) {
            builder = set(builder, key, "true".to_owned());
        }
        builder = set(builder, key, value.to_owned());
    }
    Ok(builder)
}

/// Returns the value of a variable without the white space that secrets often end with.
fn checked<'a>(name: &str, value: &'a str) -> Result<&'a str, String> {
    let value = value.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
    let is_url =
        |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some();
    let is_label = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let remedy = if value.is_empty() {
        None
    } else if name.contains("ENDPOINT") && !name.contains("USE_") {
        (!value.parse().is_ok_and(is_url)).then_some("write it like https://host:9000")
    } else if name.ends_with("REGION") || name.ends_with("ACCOUNT_NAME") {
        (!value.chars().all(is_label)).then_some("write only letters, digits and hyphens")
    } else if name.ends_with("KEY_ID") || name.ends_with("TOKEN") {
        (!value.chars().all(|c| c.is_ascii_graphic())).then_some("write it without spaces")
    } else {
        None
    };
    remedy.map_or(Ok(value), |remedy| Err(format!("the variable {name} is malformed: {remedy}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_would_break_a_request_is_refused_by_its_name() {
        assert_eq!(checked("AWS_ACCESS_KEY_ID", "AKIA\r\n"), Ok("AKIA"));
        assert_eq!(checked("AWS_ENDPOINT_URL", "http://[::1]:9000 "), Ok("http://[::1]:9000"));
        for (name, value) in [
            ("AWS_ENDPOINT_URL", "minio:9000"),
            ("AWS_ENDPOINT", "http://a b"),
            ("AWS_REGION", "eu west"),
            ("AWS_SESSION_TOKEN", "sec\nret"),
        ] {
            let why = checked(name, value).unwrap_err();
            assert!(why.contains(name) && !why.contains(value), "{why}");
        }
    }
}
