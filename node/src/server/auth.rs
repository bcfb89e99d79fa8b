//! Authenticates HTTP and gRPC requests by their `authorization` header. A user sends `Basic base64(user:password)` (RFC 7617).
//! A Kubernetes `ServiceAccount` cannot use that form, because its name contains colons. It sends `Bearer token` (RFC 6750)
//! instead, and its name is taken from the token.

use annulus_redis::clients::audit::Audit;
use annulus_redis::{Acl, Login, service_account_name};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use std::net::SocketAddr;

/// Authenticates a request. Returns `None` if its credentials are invalid, or if it has none and the ACL requires a login.
/// `interface` is `"http"` or `"grpc"`, and appears in the log of failed logins.
pub(super) fn authenticate(
    acl: &Acl,
    audit: &Audit,
    interface: &'static str,
    from: Option<SocketAddr>,
    authorization: Option<&[u8]>,
) -> Option<Login> {
    // Without an ACL file, credentials are ignored. `anonymous` returns `None` if clients have to log in.
    let Some(authorization) = authorization.filter(|_| acl.is_configured()) else {
        return acl.anonymous();
    };
    let (name, password) = parse_credentials(authorization).unwrap_or_default();
    let login = acl.authenticate(&name, &password, from);
    if login.is_err() {
        audit.login_failed(interface, from, &name);
    }
    login.ok()
}

/// Parses the user name and password from an `authorization` header. A bearer token is returned as the password, unverified.
fn parse_credentials(authorization: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
    if let Some((scheme, token)) = authorization.split_at_checked("bearer ".len())
        && scheme.eq_ignore_ascii_case(b"bearer ")
    {
        let token = token.trim_ascii();
        return Some((service_account_name(token)?.into_bytes(), token.to_vec()));
    }
    let (scheme, credentials) = authorization.split_at_checked("basic ".len())?;
    if !scheme.eq_ignore_ascii_case(b"basic ") {
        return None;
    }
    let mut name = BASE64_STANDARD.decode(credentials.trim_ascii()).ok()?;
    let colon = name.iter().position(|byte| *byte == b':')?;
    let password = name.split_off(colon + 1);
    name.truncate(colon);
    Some((name, password))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authorization_header_is_parsed_into_name_and_password() {
        let parse = |text: &str| {
            let (name, password) = parse_credentials(text.as_bytes())?;
            Some((String::from_utf8(name).unwrap(), String::from_utf8(password).unwrap()))
        };
        // The Base64 text below encodes "app:a:b".
        let app = Some(("app".to_owned(), "a:b".to_owned()));
        assert_eq!(parse("Basic YXBwOmE6Yg=="), app);
        assert_eq!(parse("basic  YXBwOmE6Yg=="), app);
        for invalid in ["", "Basic", "Basic YXBw", "Basic ???", "Bearer YXBwOmE6Yg=="] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
