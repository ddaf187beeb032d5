//! Connections to buckets. A rejected certificate ends a request at once: the library would repeat it like any other failure to connect.
//! A listing is received as a whole here, because the library does not repeat one whose body breaks off.

use std::error::Error;
use std::io;

use braid_tls::error_text;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};

/// Makes the clients for a bucket and for the services that give out its credentials.
#[derive(Debug)]
pub struct Connector;

/// The certificate of a server was rejected. The text continues a sentence about it.
#[derive(Debug, thiserror::Error)]
#[error(
    "the server's certificate {0} (trusted CAs are read from SSL_CERT_FILE if set, otherwise from the system's \
     ca-certificates package)"
)]
struct RejectedCertificate(String);

#[derive(Debug)]
struct BucketHttpClient(HttpClient);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(BucketHttpClient(ReqwestConnector::default().connect(options)?)))
    }
}

#[tonic::async_trait]
impl HttpService for BucketHttpClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == "list-type=2"));
        let response = self.0.execute(request).await.map_err(|error| match certificate_error(&error) {
            // Errors of this kind are not repeated.
            Some(why) => HttpError::new(HttpErrorKind::Unknown, RejectedCertificate(why)),
            None => error,
        })?;
        if !is_listing {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = body.bytes().await.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error))?;
        Ok(HttpResponse::from_parts(head, body.into()))
    }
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
