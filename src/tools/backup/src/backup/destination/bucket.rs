//! An S3 bucket, configured by the environment: its credentials, endpoint, time limits and retries.

use std::collections::BTreeMap;
use std::env;
use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::path::Path;
use object_store::{BackoffConfig, ClientConfigKey, RetryConfig};

use crate::backup::customer_key::CustomerKey;
use crate::backup::https;

/// Credentials come from the variables of one of these lines. Roles of the machine are not queried, because that takes minutes on machines
/// without any.
const CREDENTIALS: &[&[&str]] = &[
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
];
/// The variable that names credentials in a file of the AWS command line, which can have many forms.
const PROFILE: &str = "AWS_PROFILE";
/// Variables with the address of the bucket's server, the most specific first.
const ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
/// Time limit for a request to a bucket, including the upload of a large part over a slow line. [`TIMEOUT`] in the environment replaces it.
const REQUEST: &str = "180s";
const TIMEOUT: &str = "AWS_TIMEOUT";
/// Requests to a bucket are repeated for this long. Must be less than five minutes, because they are signed only once.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(240);
/// Pauses before repetitions grow by this factor, from the first to the longest.
const PAUSES: BackoffConfig =
    BackoffConfig { init_backoff: Duration::from_millis(500), max_backoff: Duration::from_secs(15), base: 3.0 };

/// A whole bucket.
#[derive(Clone)]
pub(super) struct Bucket {
    pub(super) store: AmazonS3,
    /// What the names of all files begin with that belong to the place.
    pub(super) prefix: String,
}

pub(super) fn bucket_of(bucket: &str) -> Result<AmazonS3> {
    let text = |(name, value): (OsString, OsString)| Some((name.into_string().ok()?, value.into_string().ok()?));
    bucket_with(bucket, env::vars_os().filter_map(text))
}

fn bucket_with(bucket: &str, environment: impl Iterator<Item = (String, String)>) -> Result<AmazonS3> {
    // A secret that was made from a file ends with a line feed. The library panics if a header has one.
    let variables = environment.filter(|(name, _)| name.starts_with("AWS_"));
    let variables: BTreeMap<_, _> = variables.map(|(name, value)| (name, value.trim().to_owned())).collect();
    must_have_credentials(|name| variables.contains_key(name))?;
    let mut builder = AmazonS3Builder::new();
    for (name, value) in &variables {
        let Ok(key) = name.to_ascii_lowercase().parse() else { continue };
        ensure!(!value.contains(char::is_control), "{name} contains a line break or another invisible character");
        builder = builder.with_config(key, value);
    }
    builder = with_retries(builder).with_bucket_name(bucket);
    if let Some(timeout) = variables.get(TIMEOUT) {
        builder = builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), timeout);
    }
    if let Some(endpoint) = ENDPOINTS.into_iter().find_map(|name| variables.get(name)) {
        // An explicit http:// is respected.
        builder = builder.with_allow_http(endpoint.starts_with("http://")).with_endpoint(endpoint);
    }
    Ok(connect(builder)?)
}

/// Dials nothing yet.
pub(super) fn connect(bucket: AmazonS3Builder) -> object_store::Result<AmazonS3> {
    let key = CustomerKey::default();
    // Not every bucket has `DeleteObjects`, and it reports a rejected delete with the status 200.
    let bucket = bucket.with_disable_bulk_delete(true);
    let bucket = bucket.with_http_connector(https::Connector(key.clone())).build()?;
    key.sign_with(Arc::clone(bucket.credentials()));
    Ok(bucket)
}

/// Fails unless the variables of one kind of credentials are all set.
fn must_have_credentials(is_set: impl Fn(&str) -> bool) -> Result<()> {
    if CREDENTIALS.iter().any(|names| names.iter().all(|name| is_set(name))) {
        return Ok(());
    }
    if is_set(PROFILE) {
        bail!(
            "{PROFILE} is not read: first set the variables for this profile with eval \"$(aws configure \
             export-credentials --format env)\", and AWS_REGION"
        );
    }
    let begun = CREDENTIALS.iter().find(|names| names.iter().any(|name| is_set(name)));
    let missing: Vec<&str> = begun.unwrap_or(&CREDENTIALS[0]).iter().copied().filter(|name| !is_set(name)).collect();
    bail!("the environment has no credentials for the bucket: set {}", missing.join(" and "));
}

/// Sets what a bucket needs that is slow, fails for some minutes, or has Object Lock, which requires checksums.
pub(super) fn with_retries(bucket: AmazonS3Builder) -> AmazonS3Builder {
    bucket
        .with_retry(RetryConfig { backoff: PAUSES, max_retries: usize::MAX, retry_timeout: RETRY_TIMEOUT })
        .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), REQUEST)
        .with_checksum_algorithm(Checksum::SHA256)
}

impl Bucket {
    /// Directories whose names begin with a digit of a cluster's id. The library rejects a whole list if it rejects one name in it, so the
    /// others are not listed.
    pub(super) async fn cluster_dirs(&self) -> object_store::Result<Vec<Path>> {
        let mut folders = Vec::new();
        for digit in "0123456789abcdefABCDEF".chars() {
            let begin = format!("{}{digit}", self.prefix);
            let mut options = PaginatedListOptions { delimiter: Some("/".into()), ..PaginatedListOptions::default() };
            loop {
                let page = self.store.list_paginated(Some(begin.as_str()), options.clone()).await?;
                folders.extend(page.result.common_prefixes.iter().filter_map(Path::filename).map(Path::from));
                if page.page_token.is_none() {
                    break;
                }
                options.page_token = page.page_token;
            }
        }
        Ok(folders)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_complete_or_their_missing_part_is_named() {
        let check = |set: &[&str]| must_have_credentials(|name| set.contains(&name)).map_err(|error| error.to_string());
        for names in CREDENTIALS.iter().copied() {
            assert_eq!(check(names), Ok(()));
        }
        let missing = |set: &[&str]| check(set).expect_err("something is missing");
        assert!(missing(&[]).ends_with("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"));
        assert!(missing(&["AWS_WEB_IDENTITY_TOKEN_FILE"]).ends_with("set AWS_ROLE_ARN"));
        assert!(missing(&[PROFILE]).starts_with("AWS_PROFILE is not read"));
    }

    #[tokio::test]
    async fn line_feed_after_a_credential_is_dropped_and_one_within_it_is_rejected() {
        let open = |id: &str| {
            let variables = [("AWS_ACCESS_KEY_ID", id), ("AWS_SECRET_ACCESS_KEY", "secret")];
            bucket_with("bucket", variables.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())))
        };
        let credential = open("id\n").expect("a bucket").credentials().get_credential().await.expect("it is static");
        assert_eq!(credential.key_id, "id");
        assert!(open("i\nd").is_err_and(|error| error.to_string().starts_with("AWS_ACCESS_KEY_ID contains")));
    }
}
