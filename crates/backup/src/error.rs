//! Errors of backups and restores.

use std::error::Error as _;
use std::io;

/// HTTP status and error codes with which object stores report that they are full.
const OUT_OF_SPACE_CODES: [&str; 3] = ["507 Insufficient Storage", "StorageFull", "QuotaExceeded"];
/// S3 error codes that have status 400 although a retry may succeed.
const TRANSIENT_400_CODES: [&str; 4] = ["RequestTimeout", "IncompleteBody", "BadDigest", "InvalidPart"];

/// An error of a backup or restore. `is_permanent` distinguishes permanent from transient errors.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The operation is invalid, and a retry would fail too.
    #[error("{0}")]
    Invalid(String),
    /// The credentials or the encryption key in the environment do not work. A process that is started with updated values may
    /// succeed.
    #[error("{0}")]
    Credentials(String),
    /// A restore or live migration has written everything else, but has skipped keys or libraries. Its report lists them.
    #[error(
        "some of the data was not stored. Correct the causes and run this again, or accept the loss with --allow-skipped-keys (on Kubernetes, spec.restore.allowSkippedKeys)"
    )]
    Skipped,
    /// A file is corrupt or missing.
    #[error("{file} is corrupt: {why}")]
    Corrupt {
        /// The file's path.
        file: String,
        /// What is wrong with it.
        why: String,
    },
    /// A request to the file system or object store failed.
    #[error("{}", describe(.0))]
    Store(#[from] object_store::Error),
    /// An upload failed, so the file was not created at the destination. Unlike [`Error::Store`], this error is transient
    /// whatever its cause, unless the destination is out of space.
    #[error("a file could not be written: {}", describe(.0))]
    Upload(object_store::Error),
    /// A request to the cluster failed.
    #[error("{0}")]
    Cluster(String),
}

impl Error {
    /// Returns whether the error is permanent, so that a retry would fail in the same way.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Invalid(_) | Self::Credentials(_) | Self::Skipped | Self::Corrupt { .. } => true,
            Self::Store(error) => is_permanent(error),
            Self::Upload(error) => is_out_of_space(error),
            Self::Cluster(_) => false,
        }
    }

    /// Returns whether the destination is out of space. A read-only file system also counts as out of space.
    pub(crate) fn is_out_of_space(&self) -> bool {
        matches!(self, Self::Store(error) | Self::Upload(error) if is_out_of_space(error))
    }
}

/// Returns whether an error from an object store is permanent.
pub(crate) fn is_permanent(error: &object_store::Error) -> bool {
    use object_store::Error as Store;
    match error {
        Store::NotFound { .. }
        | Store::PermissionDenied { .. }
        | Store::Unauthenticated { .. }
        | Store::AlreadyExists { .. }
        | Store::NotImplemented { .. }
        | Store::Precondition { .. }
        | Store::NotModified { .. }
        | Store::NotSupported { .. }
        | Store::InvalidPath { .. } => true,
        error => {
            let text = error.to_string();
            let is_bad_request =
                text.contains("400 Bad Request") && !TRANSIENT_400_CODES.iter().any(|code| text.contains(code));
            is_bad_request || text.contains("AccessDenied") || is_out_of_space(error) || is_unsupported(error)
        }
    }
}

/// Returns whether a file system lacks an operation. For a hard link, some report `EPERM`.
pub(crate) fn is_unsupported(error: &object_store::Error) -> bool {
    const EPERM: i32 = 1;
    let mut errors = causes(error).filter_map(|cause| cause.downcast_ref::<io::Error>());
    matches!(error, object_store::Error::Generic { store: "LocalFileSystem", .. })
        && errors.any(|error| error.kind() == io::ErrorKind::Unsupported || error.raw_os_error() == Some(EPERM))
}

fn is_out_of_space(error: &object_store::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
    let text = error.to_string();
    let is_full = |error: &io::Error| matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem);
    OUT_OF_SPACE_CODES.iter().any(|code| text.contains(code))
        || causes(error).any(|cause| cause.downcast_ref::<io::Error>().is_some_and(is_full))
}

fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(error.source(), |&error| error.source())
}

/// Returns a human-readable message for an error from an object store, without XML, JSON or the client's retry statistics.
pub(crate) fn describe(error: &object_store::Error) -> String {
    let text = error.to_string();
    let root_cause = || causes(error).last().map_or_else(|| text.clone(), ToString::to_string);
    // The text looks like `… Error performing PUT http://…/file?partNumber=1 in 3ms, after 2 retries, … - Server returned non-2xx
    // status code: 403 Forbidden: <?xml …`.
    let Some((request, response)) =
        text.split_once("Error performing ").and_then(|(_, request)| request.split_once(" - "))
    else {
        return root_cause();
    };
    let mut words = request.split(['?', ' ']);
    let method = words.next().unwrap_or_default();
    let url = words.next().unwrap_or_default();
    // The request failed in transit, so there is no status or body.
    if response.starts_with("HTTP error") {
        return format!("{method} {url}: {}", root_cause());
    }
    let response = response.trim_start_matches("Server returned non-2xx status code: ");
    let (status, body) = response.split_at(response.find(['<', '{']).unwrap_or(response.len()));
    let status = status.trim_end_matches([':', ' ']);
    let advice = match body.to_ascii_lowercase() {
        body if body.contains("checksum") || body.contains("content-md5") => {
            ". Set AWS_CHECKSUM_ALGORITHM=SHA256 alongside the credentials: buckets with Object Lock require it"
        }
        _ => "",
    };
    match response_message(body) {
        Some(why) => format!("{method} {url}: {status}: {why}{advice}"),
        None => format!("{method} {url}: {status}{advice}"),
    }
}

/// Extracts the message from an error response, which is XML for S3 and Azure, and JSON for Google Cloud.
fn response_message(body: &str) -> Option<String> {
    let element = |name: &str| {
        let (_, rest) = body.split_once(&format!("<{name}>"))?;
        Some(rest.split_once('<')?.0.trim().to_owned())
    };
    let message = [element("Code"), element("Message")].into_iter().flatten().collect::<Vec<_>>().join(": ");
    if !message.is_empty() {
        return Some(message);
    }
    let json: serde_json::Value = serde_json::from_str(body.trim()).ok()?;
    json["error"]["message"].as_str().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store_error(response: &str) -> object_store::Error {
        let source = format!(
            "Error performing PUT http://store/backups/demo/1?uploadId=7 in 1.3ms, after 2 retries, max_retries: 10, retry_timeout: 180s  - {response}"
        );
        object_store::Error::Generic { store: "S3", source: source.into() }
    }

    #[test]
    fn store_errors_are_formatted_readably() {
        let status = "Server returned non-2xx status code: ";
        for (response, expected) in [
            (
                "403 Forbidden: <?xml version=\"1.0\"?><Error><Code>AccessDenied</Code><Message>Access Denied.</Message></Error>",
                "403 Forbidden: AccessDenied: Access Denied.",
            ),
            (
                "403 Forbidden: {\"error\": {\"code\": 403, \"message\": \"no access\"}}",
                "403 Forbidden: no access",
            ),
            ("502 Bad Gateway: <html><body>x</body></html>", "502 Bad Gateway"),
            ("404 Not Found: ", "404 Not Found"),
        ] {
            let message = describe(&store_error(&format!("{status}{response}")));
            assert_eq!(message, format!("PUT http://store/backups/demo/1: {expected}"));
        }
    }

    #[test]
    fn errors_are_classified_as_permanent_or_transient() {
        const ENOSPC: i32 = 28;
        let bad_request = |code| {
            store_error(&format!("Server returned non-2xx status code: 400 Bad Request: <Code>{code}</Code>"))
        };
        assert!(is_permanent(&bad_request("InvalidRequest")) && !is_permanent(&bad_request("RequestTimeout")));
        let full = io::Error::from_raw_os_error(ENOSPC);
        let full = Error::Upload(object_store::Error::Generic { store: "file", source: Box::new(full) });
        assert!(
            full.is_permanent() && full.is_out_of_space() && full.to_string().contains("No space left on device")
        );
        let not_found = || object_store::Error::NotFound { path: String::new(), source: "NoSuchUpload".into() };
        assert!(!Error::Upload(not_found()).is_permanent() && Error::Store(not_found()).is_permanent());
    }
}
