//! Parses the URL of a backup location or a running Redis server, and translates it for the Job's pod.

/// Mount path of the PVC of a `pvc://` location.
pub const CLAIM_DIRECTORY: &str = "/backup";

/// Maximum length of a backup name.
const NAME_LENGTH_MAX: usize = 63;

/// A backup location or a running Redis server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Location {
    /// The URL to pass to `annulus-node`.
    pub url: String,
    /// The PVC that the pod must mount, for a `pvc://` location.
    pub claim: Option<String>,
}

/// A string that is not a valid location.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER or pvc://CLAIM/FOLDER")]
pub struct LocationError(pub String);

impl Location {
    /// Parses a backup location.
    ///
    /// # Errors
    /// Fails with [`LocationError`] if `text` is not a valid backup location.
    pub fn parse(text: &str) -> Result<Self, LocationError> {
        let refused = || LocationError(text.to_owned());
        let (scheme, rest) = text.split_once("://").ok_or_else(refused)?;
        let (root, folder) = rest.split_once('/').unwrap_or((rest, ""));
        let inner = |letter: char| letter.is_ascii_alphanumeric() || "-._".contains(letter);
        let root_works = root.starts_with(|first: char| first.is_ascii_alphanumeric()) && root.chars().all(inner);
        let folder_works = !folder.contains(|letter: char| letter.is_control() || " ?#".contains(letter))
            && !folder.split('/').any(|part| part == "..");
        if !root_works || !folder_works {
            return Err(refused());
        }
        match scheme {
            "s3" | "gs" | "az" if root.len() > 1 => Ok(Self { url: text.to_owned(), claim: None }),
            "pvc" if !root.contains(|letter: char| letter.is_ascii_uppercase() || letter == '_') => {
                let folder = folder.trim_matches('/');
                let url = format!("file://{CLAIM_DIRECTORY}/{folder}");
                Ok(Self { url: url.trim_end_matches('/').to_owned(), claim: Some(root.to_owned()) })
            }
            _ => Err(refused()),
        }
    }

    /// Parses the source of an initial restore: a backup location, or a running server at `redis://HOST:PORT` or
    /// `rediss://HOST:PORT`. A password in the URL is rejected, because many users can read the spec.
    ///
    /// # Errors
    /// Fails with [`LocationError`] if `text` is neither.
    pub fn of_data(text: &str) -> Result<Self, LocationError> {
        let place = Self { url: text.to_owned(), claim: None };
        if !place.is_server() {
            return Self::parse(text);
        }
        let (_, server) = text.split_once("://").unwrap_or_default();
        let (user, host) = server.rsplit_once('@').unwrap_or(("", server));
        let works = !host.is_empty()
            && !user.contains(':')
            && !server.contains(|letter: char| letter.is_control() || " ?#/".contains(letter));
        if works { Ok(place) } else { Err(LocationError(text.to_owned())) }
    }

    /// Returns whether this is a running Redis server instead of a backup location.
    #[must_use]
    pub fn is_server(&self) -> bool {
        self.url.starts_with("redis://") || self.url.starts_with("rediss://")
    }
}

/// Returns whether `text` is a valid backup name.
#[must_use]
pub fn is_name(text: &str) -> bool {
    let inner = |letter: char| letter.is_ascii_alphanumeric() || "-._".contains(letter);
    text.len() <= NAME_LENGTH_MAX
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.chars().all(inner)
        && text != "latest"
        && !text.ends_with(".rdb")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locations_are_translated_for_the_job() {
        let cases = [
            ("s3://backups/demo", "s3://backups/demo", None),
            ("gs://backups", "gs://backups", None),
            ("az://backups/a/b/", "az://backups/a/b/", None),
            ("s3://backups/demo/latest", "s3://backups/demo/latest", None),
            ("pvc://archive/demo", "file:///backup/demo", Some("archive")),
            ("pvc://archive/demo/", "file:///backup/demo", Some("archive")),
            ("pvc://archive", "file:///backup", Some("archive")),
            ("pvc://archive/", "file:///backup", Some("archive")),
            ("pvc://archive/old/dump.rdb", "file:///backup/old/dump.rdb", Some("archive")),
        ];
        for (text, url, claim) in cases {
            let expected = Location { url: url.to_owned(), claim: claim.map(str::to_owned) };
            assert_eq!(Location::parse(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn backup_names_are_portable_file_names() {
        let longest = "a".repeat(63);
        for name in ["before-2.0", "7", "2026-01-01_03.00", longest.as_str()] {
            assert!(is_name(name), "{name}");
        }
        for name in ["", "latest", "a.rdb", "-x", ".x", "a/b", "a b", "ä", &format!("{longest}a")] {
            assert!(!is_name(name), "{name}");
        }
    }

    #[test]
    fn invalid_locations_are_rejected() {
        let cases = [
            "",
            "backups",
            "s3:/backups",
            "s3://",
            "s3:///demo",
            "http://backups/demo",
            "file:///etc",
            "s3://b",
            "s3://-x/demo",
            "s3://backups/a b",
            "s3://backups/demo?x=y",
            "s3://backups/demo#x",
            "pvc://archive/../../etc",
            "pvc://archive/..",
            "pvc://Archive/demo",
            "pvc://arch_ive/demo",
            "S3://backups/demo",
            "redis://old",
        ];
        for text in cases {
            assert!(Location::parse(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn restore_source_can_be_a_redis_url_without_a_password() {
        for text in ["redis://old", "rediss://me@old.shop.svc:6380", "s3://backups/old/dump.rdb"] {
            assert!(Location::of_data(text).is_ok_and(|place| place.url == text), "{text:?}");
        }
        for text in ["redis://", "redis://me:secret@old", "redis://old/3", "redis://old?x=y", "http://old"] {
            assert!(Location::of_data(text).is_err(), "{text:?}");
        }
    }
}
