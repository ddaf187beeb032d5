//! Connections to buckets, which correct what the library repeats, and make its errors distinguishable.
//!
//! - A rejected certificate ends a request at once: the library would repeat it like any other failure to connect.
//! - A listing is received as a whole here, because the library does not repeat one whose body breaks off.
//! - S3 reports a stalled upload, expired credentials and an unusable key all with the status 400, so the error's code decides.

use std::error::Error;
use std::io;

use braid_tls::error_text;
use http::{Method, StatusCode};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};

use super::customer_key::CustomerKey;

/// S3's error codes for credentials that will never work again.
const INVALID_CREDENTIALS: [&str; 4] = ["ExpiredToken", "InvalidToken", "TokenRefreshRequired", "InvalidAccessKeyId"];

/// Codes that reject a request whatever its file.
const INVALID_REQUEST: [&str; 2] = ["RequestTimeTooSkewed", "SignatureDoesNotMatch"];

/// Makes the clients for a bucket and for the services that give out its credentials.
#[derive(Debug)]
pub struct Connector(pub CustomerKey);

#[derive(Debug, thiserror::Error)]
#[error("the bucket's credentials have expired or are invalid ({0}): run the command again with new ones")]
struct InvalidCredentials(String);

#[derive(Debug, thiserror::Error)]
#[error("the bucket rejects the request ({0}): check this machine's clock and the secret key")]
struct InvalidRequest(String);

/// A read was answered with the status 400, and this body.
#[derive(Debug, thiserror::Error)]
#[error("the bucket refuses the read: {0}")]
struct RefusedRead(String);

/// The certificate of a server was rejected. The text continues a sentence about it.
#[derive(Debug, thiserror::Error)]
#[error(
    "the server's certificate {0} (trusted CAs are read from SSL_CERT_FILE if set, otherwise from the system's \
     ca-certificates package)"
)]
struct RejectedCertificate(String);

#[derive(Debug)]
struct BucketHttpClient(HttpClient, CustomerKey);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // `reqwest` takes its cryptography from the process's default. An error means that the default is set already.
        #[allow(deprecated, reason = "it has no post-quantum key exchange, like the provider of braid's own ports")]
        let provider = rustls::crypto::ring::default_provider();
        _ = provider.install_default();
        let connect = |options: &ClientOptions| ReqwestConnector::default().connect(options);
        // The library fails on a machine without trusted CAs, although `http://` needs none. This client rejects every certificate.
        let client = connect(options).or_else(|_| connect(&options.clone().with_no_system_certificates(true)))?;
        Ok(HttpClient::new(BucketHttpClient(client, self.0.clone())))
    }
}

#[tonic::async_trait]
impl HttpService for BucketHttpClient {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.1.apply(&mut request).await.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        let is_get = request.method() == Method::GET;
        let is_listing = request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "list-type=2"));
        let response = self.0.execute(request).await.map_err(|error| match certificate_error(&error) {
            // Errors of this kind are not repeated.
            Some(why) => HttpError::new(HttpErrorKind::Unknown, RejectedCertificate(why)),
            None => error,
        })?;
        if !is_listing && !response.status().is_client_error() {
            return Ok(response);
        }
        let (mut head, body) = response.into_parts();
        let body = body.bytes().await.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error))?;
        if head.status.is_client_error() {
            let text = String::from_utf8_lossy(&body);
            match error_code(&text) {
                // The library repeats requests with these statuses.
                Some(code) if code.contains("Throttl") => head.status = StatusCode::TOO_MANY_REQUESTS,
                Some("RequestTimeout") => head.status = StatusCode::REQUEST_TIMEOUT,
                Some(code) if INVALID_CREDENTIALS.contains(&code) => {
                    return Err(HttpError::new(HttpErrorKind::Unknown, InvalidCredentials(code.to_owned())));
                }
                Some(code) if INVALID_REQUEST.contains(&code) => {
                    return Err(HttpError::new(HttpErrorKind::Unknown, InvalidRequest(code.to_owned())));
                }
                _ if is_get && !is_listing && head.status == StatusCode::BAD_REQUEST => {
                    return Err(HttpError::new(HttpErrorKind::Unknown, RefusedRead(text.into_owned())));
                }
                _ => {}
            }
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

fn error_code(body: &str) -> Option<&str> {
    Some(body.split_once("<Code>")?.1.split_once("</Code>")?.0)
}

pub fn are_credentials_invalid(error: &anyhow::Error) -> bool {
    error.root_cause().is::<InvalidCredentials>()
}

/// Whether a read has failed for a reason that concerns its file: its permissions, its encryption key or its storage class.
pub fn is_refused(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        cause.is::<RefusedRead>()
            || matches!(cause.downcast_ref(), Some(object_store::Error::PermissionDenied { .. }))
            || cause.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    })
}

/// Reduces an error to the rejected certificate, if that is its cause. Each layer of the library repeats the text.
pub fn shorten(error: anyhow::Error) -> anyhow::Error {
    let why = error.root_cause().downcast_ref().map(|RejectedCertificate(why)| why.clone());
    why.map_or(error, |why| RejectedCertificate(why).into())
}

/// What is wrong with the server's certificate, if that has caused `error`.
fn certificate_error(error: &(dyn Error + 'static)) -> Option<String> {
    match error.downcast_ref::<io::Error>() {
        // The source of an I/O error skips the error that it wraps.
        Some(error) => error_text::of_rejected_certificate(error).or_else(|| certificate_error(error.get_ref()?)),
        None => certificate_error(error.source()?),
    }
}
