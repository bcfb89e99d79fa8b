//! Parses the URL of a backup location or a running Redis server, and translates it for the pod of a backup or restore Job.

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
#[error("{0:?} is not s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or pvc://CLAIM/PREFIX")]
pub struct LocationError(pub String);

impl Location {
    /// Parses a backup location.
    ///
    /// # Errors
    /// Fails with [`LocationError`] if `text` is not a valid backup location.
    pub fn parse(text: &str) -> Result<Self, LocationError> {
        let invalid = || LocationError(text.to_owned());
        let (scheme, rest) = text.split_once("://").ok_or_else(invalid)?;
        // `root` is the name of the bucket, container or PVC.
        let (root, directory) = rest.split_once('/').unwrap_or((rest, ""));
        let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-._".contains(character);
        let is_valid_root =
            root.starts_with(|first: char| first.is_ascii_alphanumeric()) && root.chars().all(is_allowed);
        let is_valid_directory = !directory
            .contains(|character: char| character.is_control() || " ?#".contains(character))
            && !directory.split('/').any(|part| part == "..");
        if !is_valid_root || !is_valid_directory {
            return Err(invalid());
        }
        match scheme {
            "s3" | "gs" | "az" if root.len() > 1 => Ok(Self { url: text.to_owned(), claim: None }),
            "pvc" if !root.contains(|character: char| character.is_ascii_uppercase() || character == '_') => {
                let directory = directory.trim_matches('/');
                let url = format!("file://{CLAIM_DIRECTORY}/{directory}");
                Ok(Self { url: url.trim_end_matches('/').to_owned(), claim: Some(root.to_owned()) })
            }
            _ => Err(invalid()),
        }
    }

    /// Parses the source of an initial restore: a backup location, or a running server at `redis://HOST:PORT` or
    /// `rediss://HOST:PORT`. A password in the URL is rejected, because many users can read the spec.
    ///
    /// # Errors
    /// Fails with [`LocationError`] if `text` is neither.
    pub fn parse_restore_source(text: &str) -> Result<Self, LocationError> {
        let location = Self { url: text.to_owned(), claim: None };
        if !location.is_redis_server() {
            return Self::parse(text);
        }
        let (_, server) = text.split_once("://").unwrap_or_default();
        let (user, host) = server.rsplit_once('@').unwrap_or(("", server));
        let is_valid = !host.is_empty()
            && !user.contains(':')
            && !server.contains(|character: char| character.is_control() || " ?#/".contains(character));
        if is_valid { Ok(location) } else { Err(LocationError(text.to_owned())) }
    }

    /// Returns whether this is a running Redis server instead of a backup location.
    #[must_use]
    pub fn is_redis_server(&self) -> bool {
        self.url.starts_with("redis://") || self.url.starts_with("rediss://")
    }
}

/// Returns whether `text` is a valid backup name. In a restore source, `latest` means the newest backup and `.rdb` marks a Redis
/// dump file, so neither can name a backup.
#[must_use]
pub fn is_backup_name(text: &str) -> bool {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "-._".contains(character);
    text.len() <= NAME_LENGTH_MAX
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.chars().all(is_allowed)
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
            assert!(is_backup_name(name), "{name}");
        }
        for name in ["", "latest", "a.rdb", "-x", ".x", "a/b", "a b", "ä", &format!("{longest}a")] {
            assert!(!is_backup_name(name), "{name}");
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
            assert!(Location::parse_restore_source(text).is_ok_and(|location| location.url == text), "{text:?}");
        }
        for text in ["redis://", "redis://me:secret@old", "redis://old/3", "redis://old?x=y", "http://old"] {
            assert!(Location::parse_restore_source(text).is_err(), "{text:?}");
        }
    }
}
