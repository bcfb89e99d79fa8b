//! Opens the object store for a URL, with credentials and settings from environment variables only. If the variables contain no
//! credentials, `ANNULUS_CLOUD_IDENTITY` must be `true`. The client then uses the *cloud identity* of the machine or pod, which comes
//! from an instance metadata service or from the pod's token.

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::{Certificate, ClientOptions, ObjectStore};
use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// If this variable is `true`, the identity of the pod or machine may be used instead of credentials from the environment.
const IDENTITY_VARIABLE: &str = "ANNULUS_CLOUD_IDENTITY";
/// Variable with additional trusted CA certificates in PEM format, for a self-hosted object store.
const CA_VARIABLE: &str = "ANNULUS_STORE_CA";
/// Timeout for one request. No request transfers more than a few MiB.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Opens the store for `url`, whose scheme is `scheme`. No request is sent yet.
pub(crate) fn open(
    scheme: &str,
    url: &str,
    environment: &BTreeMap<String, String>,
) -> Result<Arc<dyn ObjectStore>, String> {
    match scheme {
        "s3" => Ok(Arc::new(s3(url, environment)?)),
        "gs" => Ok(Arc::new(google(url, environment)?)),
        "az" => Ok(Arc::new(azure(url, environment)?)),
        other => Err(format!("{other}:// is not supported; use file://, s3://, gs:// or az://")),
    }
}

/// Returns the environment variables that start with `prefix`, with their names parsed as configuration keys `K`. Unknown names
/// are skipped.
fn settings<'a, K: FromStr>(
    environment: &'a BTreeMap<String, String>,
    prefix: &'static str,
) -> impl Iterator<Item = (K, &'a String)> {
    let matching = environment.iter().filter(move |(name, _)| name.starts_with(prefix));
    matching.filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value)))
}

/// Returns the HTTP client's options. The public CA certificates are embedded, because the node image has no CA bundle.
fn client_options(environment: &BTreeMap<String, String>) -> Result<ClientOptions, String> {
    // Ignore the error, which only means that rustls already has a default crypto provider.
    #[expect(deprecated, reason = "ring lacks post-quantum algorithms, but the other libraries use it too")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut options = ClientOptions::new().with_timeout(REQUEST_TIMEOUT);
    for certificate in webpki_root_certs::TLS_SERVER_ROOT_CERTS {
        options =
            options.with_root_certificate(Certificate::from_der(certificate).map_err(|error| error.to_string())?);
    }
    if let Some(certificates) = environment.get(CA_VARIABLE) {
        let certificates = Certificate::from_pem_bundle(certificates.as_bytes());
        for certificate in certificates.map_err(|error| format!("{CA_VARIABLE} cannot be read: {error}"))? {
            options = options.with_root_certificate(certificate);
        }
    }
    Ok(options)
}

/// Fails if no credentials are given and the cloud identity is not enabled, so that the client does not search for credentials
/// elsewhere. The error tells the user to set `variable_names`.
fn require_credentials(
    environment: &BTreeMap<String, String>,
    has_credentials: bool,
    variable_names: &str,
) -> Result<(), String> {
    if has_credentials || environment.get(IDENTITY_VARIABLE).is_some_and(|value| value == "true") {
        return Ok(());
    }
    Err(format!(
        "no credentials: set {variable_names}, or {IDENTITY_VARIABLE}=true to use those of this machine or pod"
    ))
}

fn s3(url: &str, environment: &BTreeMap<String, String>) -> Result<impl ObjectStore, String> {
    let mut builder = AmazonS3Builder::new().with_url(url);
    let mut options = client_options(environment)?;
    for (key, value) in settings(environment, "AWS_") {
        match key {
            AmazonS3ConfigKey::Client(key) => options = options.with_config(key, value),
            // The bucket comes from the URL.
            AmazonS3ConfigKey::Bucket => {}
            key => builder = builder.with_config(key, value),
        }
    }
    let is_set = |key| builder.get_config_value(&key).is_some_and(|value| value != "false");
    let has_credentials = is_set(AmazonS3ConfigKey::AccessKeyId) || is_set(AmazonS3ConfigKey::SkipSignature);
    require_credentials(environment, has_credentials, "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")?;
    builder.with_client_options(options).build().map_err(|error| error.to_string())
}

fn google(url: &str, environment: &BTreeMap<String, String>) -> Result<impl ObjectStore, String> {
    let mut builder = GoogleCloudStorageBuilder::new().with_url(url);
    let mut options = client_options(environment)?;
    for (key, value) in settings(environment, "GOOGLE_") {
        match key {
            GoogleConfigKey::Client(key) => options = options.with_config(key, value),
            GoogleConfigKey::Bucket => {}
            key => builder = builder.with_config(key, value),
        }
    }
    let is_set = |key| builder.get_config_value(&key).is_some_and(|value| value != "false");
    let keys =
        [GoogleConfigKey::ServiceAccountKey, GoogleConfigKey::ServiceAccount, GoogleConfigKey::SkipSignature];
    let has_credentials = keys.into_iter().any(is_set)
        || is_set(GoogleConfigKey::ApplicationCredentials)
        || is_set(GoogleConfigKey::BearerToken);
    require_credentials(environment, has_credentials, "GOOGLE_SERVICE_ACCOUNT_KEY")?;
    builder.with_client_options(options).build().map_err(|error| error.to_string())
}

fn azure(url: &str, environment: &BTreeMap<String, String>) -> Result<impl ObjectStore, String> {
    let mut builder = MicrosoftAzureBuilder::new().with_url(url);
    let mut options = client_options(environment)?;
    for (key, value) in settings(environment, "AZURE_") {
        match key {
            AzureConfigKey::Client(key) => options = options.with_config(key, value),
            AzureConfigKey::ContainerName => {}
            key => builder = builder.with_config(key, value),
        }
    }
    let is_set = |key| builder.get_config_value(&key).is_some_and(|value| value != "false");
    let keys = [
        AzureConfigKey::AccessKey,
        AzureConfigKey::SasKey,
        AzureConfigKey::Token,
        AzureConfigKey::ClientSecret,
        AzureConfigKey::SkipSignature,
        AzureConfigKey::UseEmulator,
    ];
    let has_credentials = keys.into_iter().any(is_set);
    require_credentials(environment, has_credentials, "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY")?;
    builder.with_client_options(options).build().map_err(|error| error.to_string())
}
