//! Adds the data keys, labels and annotations of a `secretTemplate` to the Secret that holds a user's credentials. Removes the entries
//! that an earlier version of the template added and the current version lacks.

use super::user_secret::percent_encode;
use crate::crd::SecretTemplate;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The annotation that lists the entries that a template has added.
const TEMPLATED_ANNOTATION: &str = "annulus.dev/templated";
/// The Secret's keys whose values a template can insert with `$(KEY)`. `$(urlPassword)` inserts the percent-encoded password.
const VARIABLES: [&str; 5] = ["host", "port", "user", "password", "REDIS_URL"];

/// The names of the entries that a template has added. They are stored as JSON in `TEMPLATED_ANNOTATION`.
#[derive(Serialize, Deserialize, Default, PartialEq)]
struct Added {
    data: Vec<String>,
    labels: Vec<String>,
    annotations: Vec<String>,
}

/// Applies a template to a Secret that the operator has already filled in. The template cannot replace the operator's own keys, labels
/// or annotations.
pub fn apply_template(secret: &mut Secret, template: Option<&SecretTemplate>) {
    let SecretTemplate { mut data, mut labels, mut annotations } = template.cloned().unwrap_or_default();
    data.retain(|key, _| !VARIABLES.contains(&key.as_str()) && !matches!(key.as_str(), "acl" | "ca.crt"));
    for entries in [&mut labels, &mut annotations] {
        entries.retain(|name, _| !name.starts_with("annulus.dev/") && name != "app.kubernetes.io/managed-by");
    }
    let previous =
        secret.metadata.annotations.as_mut().and_then(|annotations| annotations.remove(TEMPLATED_ANNOTATION));
    let previous: Added = previous.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
    let names = |map: &BTreeMap<String, String>| map.keys().cloned().collect();
    let added = Added { data: names(&data), labels: names(&labels), annotations: names(&annotations) };
    if added != Added::default() {
        annotations.insert(TEMPLATED_ANNOTATION.to_owned(), serde_json::to_string(&added).unwrap_or_default());
    }
    let data = data.into_iter().map(|(key, text)| (key, ByteString(expand(&text, secret).into_bytes()))).collect();
    replace_entries(&mut secret.data, &previous.data, data);
    replace_entries(&mut secret.metadata.labels, &previous.labels, labels);
    replace_entries(&mut secret.metadata.annotations, &previous.annotations, annotations);
}

/// Removes and adds entries. An empty map becomes `None`, which is how the API server returns it.
fn replace_entries<T>(map: &mut Option<BTreeMap<String, T>>, removed: &[String], added: BTreeMap<String, T>) {
    let mut entries = map.take().unwrap_or_default();
    entries.retain(|name, _| !removed.contains(name));
    entries.extend(added);
    *map = (!entries.is_empty()).then_some(entries);
}

/// Describes the first placeholder of a template that is not a variable, and how to correct it.
#[must_use]
pub fn template_problem(template: &SecretTemplate) -> Option<String> {
    template.data.iter().find_map(|(key, text)| {
        let unescaped = text.match_indices("$(").filter(|(at, _)| !text[..*at].ends_with('$'));
        let name = unescaped.map(|(at, start)| &text[at + start.len()..]).find_map(unknown_placeholder)?;
        Some(format!(
            "secretTemplate.data.{key} has the unknown placeholder $({name}), which was copied literally; use $({}) or $(urlPassword), which are case-sensitive, or write $$({name}) to keep the text",
            VARIABLES.join("), $(")
        ))
    })
}

/// Given the text after `$(`, returns the name of the placeholder, unless it is a variable or does not look like one.
fn unknown_placeholder(text: &str) -> Option<&str> {
    let (name, _) = text.split_once(')')?;
    let is_name = name.trim().chars().all(|letter| letter.is_ascii_alphanumeric() || "_-.".contains(letter));
    (is_name && !VARIABLES.contains(&name) && name != "urlPassword").then_some(name)
}

/// Replaces variables in one pass, so that a password that looks like a variable is not expanded. Unknown placeholders are copied,
/// without the `$` that may escape them.
fn expand(template: &str, secret: &Secret) -> String {
    let read = |key: &str| Some(String::from_utf8_lossy(&secret.data.as_ref()?.get(key)?.0).into_owned());
    let value = |name: &str| match name {
        "urlPassword" => read("password").map(|password| percent_encode(&password)),
        _ => read(name).filter(|_| VARIABLES.contains(&name)),
    };
    let mut parts = template.split("$(");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.zip(template.split("$(")).fold(first, |text, (part, previous)| {
        match part.split_once(')').and_then(|(name, rest)| Some((value(name)?, rest))) {
            Some((value, rest)) => text + &value + rest,
            None if previous.ends_with('$') && unknown_placeholder(part).is_some() => text + "(" + part,
            None => text + "$(" + part,
        }
    })
}
