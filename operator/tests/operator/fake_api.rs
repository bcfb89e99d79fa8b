//! A fake Kubernetes API server. It stores objects, and records the RBAC permissions that each request needs. Like OpenShift, it
//! runs the admission plugin `OwnerReferencesPermissionEnforcement`, with the permissions that the Helm chart grants the operator.

use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use kube::Client;
use kube::client::Body;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

/// UID of `demo`, the `KeyValueCluster` that the tests use.
pub const UID: &str = "0b7b2b4e-6d3f-4f0a-9f57-0d8a5b0c1d2e";

const CHART_RBAC: &str = include_str!("../../../charts/annulus/templates/rbac.yaml");

/// Collections that return an empty list instead of 404 if no list is stored at their path. The server does not build lists from
/// individual objects.
const LIST_PATH_SUFFIXES: [&str; 14] = [
    "/storageclasses",
    "/limitranges",
    "/pods",
    "/persistentvolumeclaims",
    "/persistentvolumes",
    "/events",
    "/statefulsets",
    "/services",
    "/configmaps",
    "/poddisruptionbudgets",
    "/keyvalueclusters",
    "/keyvalueusers",
    "/nodes",
    "/jobs",
];

/// The fake API server. Clones share its state.
#[derive(Clone, Default)]
pub struct ApiServer(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// Stored objects, by path.
    objects: BTreeMap<String, Value>,
    /// The method, path and body of each accepted write, excluding deletions.
    writes: Vec<(Method, String, Value)>,
    /// Writes to this path are rejected.
    rejected_path: Option<String>,
    /// The resource and verb of each permission that the operator's role lacks.
    revoked: BTreeSet<(String, &'static str)>,
    /// The resource and verb of each permission that a request has needed.
    permissions: BTreeSet<(String, &'static str)>,
}

impl ApiServer {
    pub fn client(&self) -> Client {
        let server = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let server = server.clone();
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await.unwrap().to_bytes();
                if server.record_permission(&head) == "watch" {
                    // Watches never deliver any event.
                    std::future::pending::<()>().await;
                }
                let rejection = server.rbac_rejection(&head).or_else(|| server.admission_rejection(&head, &body));
                let respond = || server.respond(&head.method, head.uri.path(), &body);
                Ok::<_, std::convert::Infallible>(rejection.unwrap_or_else(respond))
            }
        });
        Client::new(service, "default")
    }

    /// Records the permission that a request needs, and returns its verb.
    fn record_permission(&self, request: &http::request::Parts) -> &'static str {
        if !request.uri.path().starts_with("/api") {
            // These are the OIDC discovery endpoints for ServiceAccount tokens, which every account may read.
            return "get";
        }
        let mut state = self.0.lock().unwrap();
        let (resource, verb) = required_permission(&request.method, &request.uri);
        let is_apply =
            request.headers.get("content-type").is_some_and(|value| value == "application/apply-patch+yaml");
        // Server-side apply also needs `create` if the object does not exist, unless the request is for the status subresource.
        if is_apply && !state.objects.contains_key(request.uri.path()) && !request.uri.path().ends_with("/status")
        {
            state.permissions.insert((resource.clone(), "create"));
        }
        state.permissions.insert((resource, verb));
        verb
    }

    /// Returns the rejection of a request whose permission is revoked.
    fn rbac_rejection(&self, request: &http::request::Parts) -> Option<Response<Body>> {
        let is_resource = request.uri.path().starts_with("/api");
        let needed = is_resource.then(|| required_permission(&request.method, &request.uri))?;
        self.0.lock().unwrap().revoked.contains(&needed).then(|| forbidden(&format!("{needed:?} is not granted")))
    }

    /// Applies the admission plugin to a write, and returns the rejection, if any. Changing the owners of an existing object
    /// needs `delete` on the object. Adding an owner with `blockOwnerDeletion` needs `update` on that owner's finalizers.
    fn admission_rejection(&self, request: &http::request::Parts, body: &[u8]) -> Option<Response<Body>> {
        let object: Value = serde_json::from_slice(body).ok().filter(|_| request.method != Method::DELETE)?;
        let mut state = self.0.lock().unwrap();
        let owners = |object: &Value| object["metadata"]["ownerReferences"].as_array().cloned();
        let stored = state.objects.get(request.uri.path()).filter(|_| request.method != Method::POST);
        let old_owners = stored.map(|stored| owners(stored).unwrap_or_default());
        // A `PUT` without owners removes the stored owners. Any other write without owners leaves them unchanged, and is admitted.
        let new_owners = owners(&object).or_else(|| (request.method == Method::PUT).then(Vec::new))?;
        let mut needed = BTreeSet::new();
        if old_owners.as_ref().is_some_and(|old_owners| *old_owners != new_owners) {
            needed.insert((required_permission(&request.method, &request.uri).0, "delete"));
        }
        let is_new = |owner: &&Value| old_owners.iter().flatten().all(|known| known != *owner);
        for owner in new_owners.iter().filter(is_new).filter(|owner| owner["blockOwnerDeletion"] == true) {
            let (api, kind) = (owner["apiVersion"].as_str().unwrap(), owner["kind"].as_str().unwrap());
            let group = api.rfind('/').map_or("", |slash| &api[..=slash]);
            needed.insert((format!("{group}{}s/finalizers", kind.to_lowercase()), "update"));
        }
        state.permissions.extend(needed.clone());
        // If the chart grants all needed permissions, `?` returns `None`, and the write is admitted.
        Some(forbidden(&format!("cannot set an ownerRef without {:?}", needed.difference(&granted()).next()?)))
    }

    fn respond(&self, method: &Method, path: &str, body: &[u8]) -> Response<Body> {
        let mut state = self.0.lock().unwrap();
        if *method != Method::GET && state.rejected_path.as_deref() == Some(path) {
            let rejection =
                json!({"kind": "Status", "status": "Failure", "code": 422, "reason": "Invalid", "message": path});
            let body = Body::from(rejection.to_string().into_bytes());
            return Response::builder().status(StatusCode::UNPROCESSABLE_ENTITY).body(body).unwrap();
        }
        let found = if *method == Method::GET {
            let is_list = LIST_PATH_SUFFIXES.iter().any(|kind| path.ends_with(kind));
            let empty =
                json!({"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": []});
            state.objects.get(path).cloned().or_else(|| is_list.then_some(empty))
        } else if *method == Method::DELETE {
            state.objects.remove(path)
        } else {
            let mut object: Value = serde_json::from_slice(body).unwrap();
            state.writes.push((method.clone(), path.to_owned(), object.clone()));
            let path = match *method == Method::POST {
                true => format!("{path}/{}", object["metadata"]["name"].as_str().unwrap_or_default()),
                false => path.to_owned(),
            };
            object["metadata"]["uid"] = json!("given-by-the-server");
            object["metadata"]["resourceVersion"] = json!("1");
            state.objects.insert(path, object.clone());
            Some(object)
        };
        let code = if found.is_some() { StatusCode::OK } else { StatusCode::NOT_FOUND };
        let missing =
            json!({"kind": "Status", "status": "Failure", "code": 404, "reason": "NotFound", "message": path});
        let body = Body::from(found.unwrap_or(missing).to_string().into_bytes());
        Response::builder().status(code).body(body).unwrap()
    }

    /// Stores an object that has only metadata, with this owner, as if it had existed before the test.
    pub fn put(&self, path: &str, name: &str, owner: &Value) {
        let metadata =
            json!({"name": name, "uid": "there-already", "resourceVersion": "1", "ownerReferences": [owner]});
        self.insert(path, json!({"metadata": metadata}));
    }

    pub fn insert(&self, path: &str, object: Value) {
        self.0.lock().unwrap().objects.insert(path.to_owned(), object);
    }

    /// Rejects all further writes to this path.
    pub fn reject_writes(&self, path: &str) {
        self.0.lock().unwrap().rejected_path = Some(path.to_owned());
    }

    /// Revokes these permissions, and grants all others.
    pub fn revoke(&self, resource: &str, verbs: &[&'static str]) {
        self.0.lock().unwrap().revoked = verbs.iter().map(|verb| (resource.to_owned(), *verb)).collect();
    }

    pub fn get(&self, path: &str) -> Value {
        self.0.lock().unwrap().objects[path].clone()
    }

    pub fn remove(&self, path: &str) {
        self.0.lock().unwrap().objects.remove(path).unwrap();
    }

    pub fn writes(&self) -> Vec<(Method, String, Value)> {
        self.0.lock().unwrap().writes.clone()
    }

    /// Returns the permissions that the requests so far have needed, as resource and verb.
    pub fn permissions_used(&self) -> BTreeSet<(String, &'static str)> {
        self.0.lock().unwrap().permissions.clone()
    }
}

fn forbidden(message: &str) -> Response<Body> {
    let rejection =
        json!({"kind": "Status", "status": "Failure", "code": 403, "reason": "Forbidden", "message": message});
    let body = Body::from(rejection.to_string().into_bytes());
    Response::builder().status(StatusCode::FORBIDDEN).body(body).unwrap()
}

/// Returns the permissions that the chart grants the operator, as resource and verb, excluding the role for leader election.
pub fn granted() -> BTreeSet<(String, &'static str)> {
    // Read the template only up to the role for leader election, whose name ends with `-lease`.
    let (cluster_role, _) = CHART_RBAC.split_once("}}-lease").unwrap();
    let mut granted = BTreeSet::new();
    let (mut group, mut resources) = ("", Vec::new());
    for line in cluster_role.lines() {
        let Some((key, list)) = line.trim().trim_start_matches("- ").split_once(": [") else { continue };
        let list = list.trim_end_matches(']').split(", ").map(|word| word.trim_matches('"'));
        match key {
            "apiGroups" => group = list.last().unwrap(),
            "resources" => resources = list.collect(),
            "verbs" => {
                for verb in list {
                    let prefix = if group.is_empty() { String::new() } else { format!("{group}/") };
                    granted.extend(resources.iter().map(|resource| (format!("{prefix}{resource}"), verb)));
                }
            }
            _ => {}
        }
    }
    granted
}

/// Returns the permission that a request needs: `group/resource` or `resource`, and the verb.
fn required_permission(method: &Method, uri: &http::Uri) -> (String, &'static str) {
    let mut path = uri.path().trim_start_matches('/').split('/');
    // `api/v1/…` or `apis/GROUP/VERSION/…`
    let group = if path.next() == Some("apis") { path.next().unwrap_or_default() } else { "" };
    let mut path = path.skip(1).collect::<Vec<_>>();
    if path.first() == Some(&"namespaces") {
        path.drain(..2);
    }
    let (resource, has_name) = match path[..] {
        [resource] => (resource.to_owned(), false),
        [resource, _] => (resource.to_owned(), true),
        [resource, _, subresource] => (format!("{resource}/{subresource}"), true),
        _ => panic!("{uri}"),
    };
    let watches = uri.query().is_some_and(|query| query.contains("watch=true"));
    let verb = match (method.as_str(), has_name) {
        ("GET", true) => "get",
        ("GET", false) if watches => "watch",
        ("GET", false) => "list",
        ("POST", _) => "create",
        ("PUT", _) => "update",
        ("PATCH", _) => "patch",
        ("DELETE", _) => "delete",
        _ => panic!("{method} {uri}"),
    };
    let resource = if group.is_empty() { resource } else { format!("{group}/{resource}") };
    (resource, verb)
}

/// Returns an owner reference to a controller named `demo`.
pub fn owner(kind: &str, uid: &str) -> Value {
    json!({"apiVersion": "x/v1", "kind": kind, "name": "demo", "uid": uid, "controller": true})
}
