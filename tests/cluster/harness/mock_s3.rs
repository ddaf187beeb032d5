//! A bucket as S3 serves it, as far as backups need one: files in memory, on a loopback port. It can have the faults of real ones.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Query, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use tokio::net::TcpListener;

/// The key id that requests must be signed with.
pub const KEY_ID: &str = "backup-test";
/// The header with the hash of what is written.
const CHECKSUM: &str = "x-amz-checksum-sha256";
/// The header with the key of SSE-C.
const CUSTOMER_KEY: &str = "x-amz-server-side-encryption-customer-key";
/// What nobody asks here: a fixed time and tag.
const TIME: [(header::HeaderName, &str); 2] =
    [(header::LAST_MODIFIED, "Sun, 20 Dec 2026 14:00:00 GMT"), (header::ETAG, "\"1\"")];

/// A server with one bucket.
#[derive(Clone, Default)]
pub struct MockBucket {
    files: Arc<Mutex<BTreeMap<String, Bytes>>>,
    /// Files that are on their way: their parts, by their number.
    uploads: Arc<Mutex<BTreeMap<String, BTreeMap<u32, Bytes>>>>,
    /// Uploads that were created with a checksum algorithm.
    checksummed: Arc<Mutex<BTreeSet<String>>>,
    faults: Arc<Mutex<BucketFaults>>,
}

/// What is wrong with a bucket.
#[derive(Clone, Copy, Debug, Default)]
pub struct BucketFaults {
    /// When the next part of a large file comes, every request is answered with 503 for this long.
    pub busy_for: Option<Duration>,
    /// The end of that.
    pub busy_until: Option<Instant>,
    /// It has Object Lock, and rejects what comes without a checksum.
    pub is_locked: bool,
    /// It rejects all parts of large files but the first.
    pub refuses_parts: bool,
    /// It says that there is no upload where it has just completed one, as if that was asked for again after a lost answer.
    pub loses_answers: bool,
    /// It rejects requests that lack the headers for this.
    pub requires: Option<Encryption>,
}

/// Server-side encryption with this key.
#[derive(Clone, Copy, Debug)]
pub enum Encryption {
    /// Named when a file is created.
    Kms(&'static str),
    /// Also sent with every part and every read, and to complete an upload with checksums.
    CustomerKey(&'static str),
}

impl MockBucket {
    /// Serves it for as long as the test's runtime lives. Returns its address.
    pub async fn serve(&self) -> String {
        let port = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", port.local_addr().expect("an address"));
        let routes = Router::new().fallback(respond).with_state(self.clone());
        tokio::spawn(async move { axum::serve(port, routes).await });
        url
    }

    /// Adds an empty file of another program.
    pub fn add(&self, name: &str) {
        self.files.lock().insert(name.to_owned(), Bytes::new());
    }

    /// The names of its files.
    pub fn names(&self) -> Vec<String> {
        self.files.lock().keys().cloned().collect()
    }

    /// The names of files that were begun, and neither completed nor given up.
    pub fn uploads(&self) -> Vec<String> {
        self.uploads.lock().keys().cloned().collect()
    }

    /// Has these faults from now on.
    pub fn set_faults(&self, faults: BucketFaults) {
        *self.faults.lock() = faults;
    }

    /// Changes one byte of a file.
    pub fn damage(&self, name: &str) {
        let mut files = self.files.lock();
        let file = files.get_mut(name).expect("a file");
        let mut bytes = file.to_vec();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        *file = bytes.into();
    }

    /// With a delimiter, it lists directories and the files beside them.
    fn list(&self, prefix: &str, delimiter: Option<&String>, after: Option<&String>) -> Response {
        let files = self.files.lock();
        let folder_of = |name: &str| {
            let (folder, _) = name.strip_prefix(prefix)?.split_once(delimiter?)?;
            Some(format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>"))
        };
        let of_it = files.iter().filter(|(name, _)| name.starts_with(prefix) && Some(*name) > after);
        let dirs: BTreeSet<String> = of_it.clone().filter_map(|(name, _)| folder_of(name)).collect();
        let of_it = of_it.filter(|(name, _)| folder_of(name).is_none());
        let shown = of_it.map(|(name, bytes)| {
            let size = bytes.len();
            format!(
                "<Contents><Key>{name}</Key><LastModified>2026-12-20T14:00:00Z</LastModified><ETag>1</ETag>\
                 <Size>{size}</Size></Contents>"
            )
        });
        let shown: String = shown.chain(dirs).collect();
        format!("<ListBucketResult><IsTruncated>false</IsTruncated>{shown}</ListBucketResult>").into_response()
    }

    fn get(&self, name: &str, headers: &HeaderMap) -> Response {
        let Some(file) = self.files.lock().get(name).cloned() else { return StatusCode::NOT_FOUND.into_response() };
        let range = headers.get(header::RANGE).and_then(|range| range.to_str().ok()?.strip_prefix("bytes="));
        let Some((first, last)) = range.and_then(|range| range.split_once('-')) else {
            return (TIME, file).into_response();
        };
        let (first, last) = (first.parse::<usize>().expect("a number"), last.parse::<usize>().expect("a number"));
        let last = last.min(file.len() - 1);
        let place = [(header::CONTENT_RANGE, format!("bytes {first}-{last}/{}", file.len()))];
        (StatusCode::PARTIAL_CONTENT, TIME, place, file.slice(first..=last)).into_response()
    }

    /// Puts the parts of a file together.
    fn complete(&self, name: &str) -> Response {
        if let Some(parts) = self.uploads.lock().remove(name) {
            let whole: Vec<u8> = parts.values().flat_map(|part| part.to_vec()).collect();
            self.files.lock().insert(name.to_owned(), whole.into());
        }
        match self.faults.lock().loses_answers {
            true => (StatusCode::NOT_FOUND, "<Error><Code>NoSuchUpload</Code></Error>").into_response(),
            false => "<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>".into_response(),
        }
    }

    /// The answer that a fault gives to a request, if any.
    fn rejects(&self, method: &Method, headers: &HeaderMap, part: Option<u32>) -> Option<Response> {
        let mut faults = self.faults.lock();
        if let Some(time) = faults.busy_for.take_if(|_| part.is_some()) {
            faults.busy_until = Some(Instant::now() + time);
        }
        if faults.busy_until.is_some_and(|until| Instant::now() < until) {
            return Some((StatusCode::SERVICE_UNAVAILABLE, "<Error><Code>SlowDown</Code></Error>").into_response());
        }
        let lacks_checksum = faults.is_locked && method == Method::PUT && !headers.contains_key(CHECKSUM);
        let is_refused = lacks_checksum || faults.refuses_parts && part.is_some_and(|part| part > 1);
        is_refused.then(|| (StatusCode::BAD_REQUEST, "<Error><Code>InvalidRequest</Code></Error>").into_response())
    }
}

async fn respond(
    State(bucket): State<MockBucket>,
    Query(query): Query<HashMap<String, String>>,
    headers: HeaderMap,
    request: Request,
) -> Response {
    let signed = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    if !signed.is_some_and(|value| value.contains(KEY_ID)) {
        return StatusCode::FORBIDDEN.into_response();
    }
    let (method, path) = (request.method().clone(), request.uri().path().trim_start_matches('/').to_owned());
    let name = path.split_once('/').map_or("", |(_, name)| name).to_owned();
    let body = axum::body::to_bytes(request.into_body(), usize::MAX).await.expect("the whole request");
    let part = query.get("partNumber").map(|part| part.parse::<u32>().expect("a number"));
    if let Some(refusal) = bucket.rejects(&method, &headers, part) {
        return refusal;
    }
    let creates = query.contains_key("uploads") || method == Method::PUT && part.is_none();
    let reads = matches!(method, Method::GET | Method::HEAD) && !name.is_empty();
    if query.contains_key("uploads") && headers.contains_key("x-amz-checksum-algorithm") {
        bucket.checksummed.lock().insert(name.clone());
    }
    let has_checksums = method == Method::POST && bucket.checksummed.lock().contains(&name);
    let required = match bucket.faults.lock().requires {
        Some(Encryption::Kms(key)) if creates => Some(("x-amz-server-side-encryption-aws-kms-key-id", key)),
        Some(Encryption::CustomerKey(key)) if creates || reads || part.is_some() || has_checksums => {
            Some((CUSTOMER_KEY, key))
        }
        _ => None,
    };
    let is_signed = |name: &str| signed.is_some_and(|value| value.contains(name));
    if required.is_some_and(|(name, key)| headers.get(name).is_none_or(|sent| sent != key) || !is_signed(name)) {
        return StatusCode::FORBIDDEN.into_response();
    }
    match (method, part, query.get("uploadId")) {
        (Method::GET, ..) if name.is_empty() => bucket.list(
            query.get("prefix").map_or("", String::as_str),
            query.get("delimiter"),
            query.get("start-after"),
        ),
        (Method::GET | Method::HEAD, ..) => bucket.get(&name, &headers),
        (Method::PUT, Some(part), _) => match bucket.uploads.lock().get_mut(&name) {
            Some(parts) => {
                parts.insert(part, body);
                TIME.into_response()
            }
            None => StatusCode::NOT_FOUND.into_response(),
        },
        (Method::PUT, ..) => {
            bucket.files.lock().insert(name, body);
            TIME.into_response()
        }
        (Method::POST, _, None) => {
            bucket.uploads.lock().insert(name, BTreeMap::new());
            let result = "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>";
            result.into_response()
        }
        (Method::POST, ..) => bucket.complete(&name),
        (Method::DELETE, _, Some(_)) => {
            bucket.uploads.lock().remove(&name);
            StatusCode::NO_CONTENT.into_response()
        }
        (Method::DELETE, ..) => {
            bucket.files.lock().remove(&name);
            StatusCode::NO_CONTENT.into_response()
        }
        _ => StatusCode::METHOD_NOT_ALLOWED.into_response(),
    }
}
