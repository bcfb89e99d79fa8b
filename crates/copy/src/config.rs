//! The address of the source, and the credentials for it.

use super::tls::Tls;
use anyhow::Context;
use std::collections::BTreeMap;

/// The address of a server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Address {
    pub host: String,
    pub port: u16,
}

/// The settings for connecting to the source's servers.
#[derive(Clone)]
pub struct SourceConfig {
    /// The server that is contacted first.
    pub address: Address,
    /// The arguments of `AUTH`: an optional user name, and the password. Empty if there is no password.
    pub(crate) login: Vec<String>,
    pub(crate) tls: Option<Tls>,
}

impl SourceConfig {
    /// Parses `redis://USER:PASSWORD@HOST:PORT` or `rediss://…`. Certificates, and any credentials that the URL omits, come from
    /// the environment.
    pub fn parse(url: &str, environment: &BTreeMap<String, String>) -> anyhow::Result<Self> {
        let uri: http::Uri = url.parse().context("the URL is invalid")?;
        let authority = uri.authority().context("the URL has no host")?.as_str();
        let (user, password) = match authority.rsplit_once('@') {
            Some((login, _)) => login.split_once(':').unwrap_or((login, "")),
            None => ("", ""),
        };
        let from_url_or_env = |text: &str, variable: &str| {
            let decoded = Some(percent_decode(text)).filter(|text| !text.is_empty());
            decoded.or_else(|| environment.get(variable).cloned()).filter(|text| !text.is_empty())
        };
        let user = from_url_or_env(user, "REDIS_USERNAME");
        let password = from_url_or_env(password, "REDIS_PASSWORD");
        let login = password.map(|password| user.into_iter().chain([password]).collect());
        let host = uri.host().unwrap_or_default().trim_start_matches('[').trim_end_matches(']').to_owned();
        anyhow::ensure!(!host.is_empty(), "the URL has no host");
        anyhow::ensure!(uri.path().len() < 2, "the URL specifies a database, but all databases are copied");
        let tls = match uri.scheme_str() {
            Some("redis") => None,
            Some("rediss") => Some(Tls::new(&host, environment)?),
            _ => anyhow::bail!("the URL must start with redis:// or rediss://"),
        };
        // `port_u16` also returns `None` for an invalid port. Do not send the password to the default port instead.
        let has_no_port = authority.rsplit('@').next() == uri.host();
        let port = uri.port_u16().or(has_no_port.then_some(6379)).context("the URL has an invalid port")?;
        let address = Address { host, port };
        Ok(Self { address, login: login.unwrap_or_default(), tls })
    }
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// Percent-decodes a component of a URL.
fn percent_decode(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        match part.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok()) {
            Some(byte) => {
                bytes.push(byte);
                bytes.extend(&part.as_bytes()[2..]);
            }
            None => bytes.extend([b"%", part.as_bytes()].concat()),
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_comes_from_the_url_and_missing_credentials_from_the_environment() {
        let environment = |password: &str| BTreeMap::from([(String::from("REDIS_PASSWORD"), password.to_owned())]);
        let read = |url: &str| {
            let config = SourceConfig::parse(url, &environment("secret")).map_err(|error| error.to_string())?;
            Ok::<_, String>(format!("{} {}", config.address, config.login.join(" ")))
        };
        assert_eq!(read("redis://old").as_deref(), Ok("old:6379 secret"));
        assert_eq!(read("redis://me@old:7000/").as_deref(), Ok("old:7000 me secret"));
        assert_eq!(read("redis://me:p%40ss@[::1]:7000").as_deref(), Ok("::1:7000 me p@ss"));
        for url in ["redis://old:70000", "redis://old:638o", "redis://old:old"] {
            assert!(read(url).is_err(), "{url}");
        }
        assert_eq!(read("redis://[::1]").as_deref(), Ok("::1:6379 secret"));
        assert!(read("http://old").is_err_and(|error| error.contains("redis://")));
        assert!(read("redis://old/3").is_err_and(|error| error.contains("all databases")));
        assert!(SourceConfig::parse("redis://old", &BTreeMap::new()).is_ok_and(|config| config.login.is_empty()));
    }
}
