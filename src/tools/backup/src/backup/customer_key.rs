//! Adds the key of SSE-C to the request that completes a multipart upload.
//!
//! S3 requires it there if the upload has checksums, which Object Lock requires in turn. `object_store` sends it with every other request
//! of the upload, so it is copied from those, and the request is signed again.

use std::sync::{Arc, OnceLock};

use http::header::AUTHORIZATION;
use http::{HeaderMap, Method};
use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::client::HttpRequest;

/// Prefix of the headers with the algorithm, the key and its digest.
const PREFIX: &str = "x-amz-server-side-encryption-customer-";

/// Clones share what it has learnt.
#[derive(Clone, Debug, Default)]
pub struct CustomerKey {
    headers: Arc<OnceLock<HeaderMap>>,
    credentials: Arc<OnceLock<AwsCredentialProvider>>,
}

impl CustomerKey {
    pub fn sign_with(&self, credentials: AwsCredentialProvider) {
        _ = self.credentials.set(credentials);
    }

    /// Remembers the key if `request` creates an upload, and adds it if it completes one.
    pub async fn apply(&self, request: &mut HttpRequest) -> object_store::Result<()> {
        if request.method() != Method::POST {
            return Ok(());
        }
        if !request.uri().query().is_some_and(|query| query.starts_with("uploadId=")) {
            let found = request.headers().iter().filter(|(name, _)| name.as_str().starts_with(PREFIX));
            let found: HeaderMap = found.map(|(name, value)| (name.clone(), value.clone())).collect();
            if !found.is_empty() {
                _ = self.headers.set(found);
            }
            return Ok(());
        }
        let Some(headers) = self.headers.get() else { return Ok(()) };
        request.headers_mut().extend(headers.clone());
        if let Some((region, credentials)) = signed_region(request.headers()).zip(self.credentials.get()) {
            let credential = credentials.get_credential().await?;
            AwsAuthorizer::new(&credential, "s3", &region).try_authorize(request, None)?;
        }
        Ok(())
    }
}

/// From `Credential=ID/DATE/REGION/s3/aws4_request`; `None` if the request is not signed.
fn signed_region(headers: &HeaderMap) -> Option<String> {
    let (scope, _) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once("/s3/aws4_request")?;
    scope.rsplit('/').next().map(str::to_owned)
}
