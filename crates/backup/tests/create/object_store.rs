//! An in-memory S3 server on loopback that can reject requests, or execute them and lose the response.

use annulus_backup::{Error, Location};
use axum::Router;
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::stream;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::future::IntoFuture;
use std::sync::Arc;

/// The kinds of requests that the tests distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Get,
    Put,
    List,
    Delete,
    /// Starts a multipart upload.
    Begin,
    /// Uploads one part of a multipart upload.
    Part,
    /// Completes a multipart upload.
    Complete,
    /// Aborts a multipart upload.
    Abort,
}

/// How the server handles a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handling {
    /// Executed normally.
    Served,
    /// Rejected with this HTTP status and error code.
    Refused(u16, &'static str),
    /// Executed, but the response is truncated.
    ResponseLost,
    /// Executed, but a gateway between the store and the client times out. The client retries.
    GatewayTimeout,
    /// For `Complete` only: the store replies that the upload does not exist, but still completes it at the next `Complete` request.
    Late,
}

/// Decides how to handle a request, given its kind, its 1-based number among requests of that kind, and its headers.
type Rule = Box<dyn Fn(Action, usize, &HeaderMap) -> Handling + Send + Sync>;

/// The contents of the bucket, and a log of all requests.
#[derive(Default)]
pub(crate) struct Stored {
    pub(crate) objects: BTreeMap<String, Bytes>,
    /// The parts of unfinished multipart uploads, by upload ID and part number.
    uploads: BTreeMap<String, BTreeMap<u32, Bytes>>,
    /// The keys and contents of uploads that were handled as `Handling::Late`, and are not visible yet.
    late_objects: Vec<(String, Bytes)>,
    last_upload_id: usize,
    pub(crate) requests: Vec<Action>,
}

pub(crate) struct ObjectStore {
    rule: Rule,
    pub(crate) stored: Mutex<Stored>,
}

impl ObjectStore {
    pub(crate) async fn start(
        rule: impl Fn(Action, usize, &HeaderMap) -> Handling + Send + Sync + 'static,
    ) -> Served {
        let store = Arc::new(Self { rule: Box::new(rule), stored: Mutex::default() });
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let routes = Router::new().fallback(handle).layer(DefaultBodyLimit::disable()).with_state(store.clone());
        tokio::spawn(axum::serve(listener, routes).into_future());
        Served { store, endpoint }
    }

    fn count(&self, action: Action) -> usize {
        self.stored.lock().requests.iter().filter(|logged| **logged == action).count()
    }
}

/// A running server.
pub(crate) struct Served {
    pub(crate) store: Arc<ObjectStore>,
    endpoint: String,
}

impl Served {
    /// Opens the backup directory on this server. `extra_variables` are added to the S3 client's environment variables.
    pub(crate) fn directory(&self, extra_variables: &[(&str, &str)]) -> Result<Location, Error> {
        let defaults = [
            ("AWS_ENDPOINT", self.endpoint.as_str()),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ];
        let environment = defaults.iter().chain(extra_variables);
        let environment = environment.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Location::open("s3://backups/demo", &environment)
    }

    /// Returns the names of all files below the backup directory.
    pub(crate) fn files(&self) -> Vec<String> {
        let stored = self.store.stored.lock();
        stored.objects.keys().filter_map(|key| Some(key.strip_prefix("demo/")?.to_owned())).collect()
    }

    pub(crate) fn count(&self, action: Action) -> usize {
        self.store.count(action)
    }
}

fn error_response(status: u16, code: &str) -> Response {
    let body = format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>It is so.</Message></Error>");
    (StatusCode::from_u16(status).unwrap(), body).into_response()
}

fn action_of(method: &Method, query: &BTreeMap<&str, &str>) -> Action {
    match method.as_str() {
        "GET" if query.contains_key("list-type") => Action::List,
        "GET" | "HEAD" => Action::Get,
        "POST" if query.contains_key("uploads") => Action::Begin,
        "POST" if query.contains_key("uploadId") => Action::Complete,
        "POST" => Action::Delete,
        "PUT" if query.contains_key("uploadId") => Action::Part,
        "PUT" => Action::Put,
        _ if query.contains_key("uploadId") => Action::Abort,
        _ => Action::Delete,
    }
}

async fn handle(
    State(store): State<Arc<ObjectStore>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let query = uri.query().unwrap_or_default().split('&');
    let query: BTreeMap<&str, &str> = query.map(|pair| pair.split_once('=').unwrap_or((pair, ""))).collect();
    let action = action_of(&method, &query);
    store.stored.lock().requests.push(action);
    let handling = (store.rule)(action, store.count(action), &headers);
    if let Handling::Refused(status, code) = handling {
        return error_response(status, code);
    }
    let key = uri.path().trim_start_matches("/backups").trim_start_matches('/').to_owned();
    let response = store.stored.lock().serve(action, &key, &query, &headers, &body, handling == Handling::Late);
    match handling {
        Handling::ResponseLost => {
            let truncated = stream::iter([Ok(Bytes::from_static(b"<")), Err(std::io::Error::other("cut off"))]);
            ([("content-length", "100")], Body::from_stream(truncated)).into_response()
        }
        Handling::GatewayTimeout => StatusCode::GATEWAY_TIMEOUT.into_response(),
        _ => response,
    }
}

impl Stored {
    fn serve(
        &mut self,
        action: Action,
        key: &str,
        query: &BTreeMap<&str, &str>,
        headers: &HeaderMap,
        body: &Bytes,
        is_late: bool,
    ) -> Response {
        let upload = query.get("uploadId").copied().unwrap_or_default();
        match action {
            Action::Get => self.get(key, headers),
            Action::List => self.list(query),
            Action::Put => {
                self.objects.insert(key.to_owned(), body.clone());
                [("etag", "\"1\"")].into_response()
            }
            Action::Delete => self.delete(key, body),
            Action::Begin => {
                self.last_upload_id += 1;
                self.uploads.insert(self.last_upload_id.to_string(), BTreeMap::new());
                format!(
                    "<InitiateMultipartUploadResult><UploadId>{}</UploadId></InitiateMultipartUploadResult>",
                    self.last_upload_id
                )
                .into_response()
            }
            Action::Part => {
                let Some(parts) = self.uploads.get_mut(upload) else { return error_response(404, "NoSuchUpload") };
                parts.insert(query["partNumber"].parse().unwrap(), body.clone());
                [("etag", "\"1\"")].into_response()
            }
            Action::Complete => {
                self.objects.extend(self.late_objects.drain(..));
                let Some(parts) = self.uploads.remove(upload) else { return error_response(404, "NoSuchUpload") };
                let whole = Bytes::from(parts.into_values().collect::<Vec<_>>().concat());
                if is_late {
                    self.late_objects.push((key.to_owned(), whole));
                    return error_response(404, "NoSuchUpload");
                }
                self.objects.insert(key.to_owned(), whole);
                "<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>".into_response()
            }
            Action::Abort => match self.uploads.remove(upload) {
                Some(_) => StatusCode::NO_CONTENT.into_response(),
                None => error_response(404, "NoSuchUpload"),
            },
        }
    }

    fn get(&self, key: &str, headers: &HeaderMap) -> Response {
        let Some(found) = self.objects.get(key) else { return error_response(404, "NoSuchKey") };
        let range = headers.get("range").and_then(|range| range.to_str().ok()?.strip_prefix("bytes="));
        let Some((first, last)) = range.and_then(|range| range.split_once('-')) else {
            return found.clone().into_response();
        };
        let (first, last): (usize, usize) = (first.parse().unwrap(), last.parse().unwrap());
        let last = last.min(found.len() - 1);
        let range = format!("bytes {first}-{last}/{}", found.len());
        (StatusCode::PARTIAL_CONTENT, [("content-range", range)], found.slice(first..=last)).into_response()
    }

    fn list(&self, query: &BTreeMap<&str, &str>) -> Response {
        let prefix = query.get("prefix").copied().unwrap_or_default().replace("%2F", "/");
        let (mut body, mut last_directory) = (String::from("<ListBucketResult>"), String::new());
        for (key, object) in self.objects.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix)) {
            match key[prefix.len()..].split_once('/') {
                Some((directory, _)) if query.contains_key("delimiter") => {
                    if directory != last_directory {
                        write!(body, "<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>").unwrap();
                        last_directory = directory.to_owned();
                    }
                }
                _ => write!(
                    body,
                    "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>2026-01-02T03:04:05.000Z</LastModified></Contents>",
                    object.len()
                )
                .unwrap(),
            }
        }
        (body + "</ListBucketResult>").into_response()
    }

    /// Deletes the object at `key`, or the objects that the body lists.
    fn delete(&mut self, key: &str, body: &Bytes) -> Response {
        self.objects.remove(key);
        let body = String::from_utf8_lossy(body);
        let mut response = String::from("<DeleteResult>");
        for key in body.split("<Key>").skip(1).filter_map(|rest| rest.split('<').next()) {
            self.objects.remove(key);
            write!(response, "<Deleted><Key>{key}</Key></Deleted>").unwrap();
        }
        (response + "</DeleteResult>").into_response()
    }
}
