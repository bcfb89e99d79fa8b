//! A handle to a `KeyValueCluster` on a real Kubernetes cluster, for the tests and the demo. Most changes go through `kubectl`, as a
//! user's would. Reads go through the API.

use annulus_operator::crd::KeyValueCluster;
use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Secret, Service};
use kube::api::{Api, ListParams, Patch, PatchParams};
use std::process::Output;
use std::time::{Duration, Instant};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// A handle to a `KeyValueCluster`, whose short name in `kubectl` is `kvc`.
#[derive(Clone)]
pub struct Kvc {
    /// The namespace of the resource.
    pub namespace: String,
    /// The name of the resource.
    pub name: String,
    client: kube::Client,
}

/// Runs `kubectl` with `input` as standard input. The environment variable `CONTEXT`, if set, selects the kubeconfig context.
///
/// # Errors
/// Fails if `kubectl` cannot be started. If it exits with an error, the returned output shows that.
pub async fn kubectl(arguments: &[&str], input: &str) -> anyhow::Result<Output> {
    let mut command = Command::new("kubectl");
    if let Ok(context) = std::env::var("CONTEXT") {
        command.args(["--context", &context]);
    }
    command.args(arguments).stdin(std::process::Stdio::piped());
    command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().context("starting kubectl")?;
    let mut stdin = child.stdin.take().context("kubectl has no standard input")?;
    stdin.write_all(input.as_bytes()).await?;
    drop(stdin);
    Ok(child.wait_with_output().await?)
}

/// Runs `kubectl`, and returns its standard output.
///
/// # Errors
/// Fails with the error output of `kubectl` if the command does not succeed.
pub async fn kubectl_ok(arguments: &[&str], input: &str) -> anyhow::Result<String> {
    let output = kubectl(arguments, input).await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "kubectl {} failed: {stderr}", arguments.join(" "));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

impl Kvc {
    /// Refers to a cluster by name. The cluster need not exist.
    #[must_use]
    pub fn new(client: kube::Client, namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned(), client }
    }

    /// Returns the API client, for access to other objects.
    #[must_use]
    pub fn client(&self) -> kube::Client {
        self.client.clone()
    }

    /// Fetches the resource.
    ///
    /// # Errors
    /// Fails if the API request fails.
    pub async fn get(&self) -> anyhow::Result<KeyValueCluster> {
        let api: Api<KeyValueCluster> = Api::namespaced(self.client.clone(), &self.namespace);
        Ok(api.get(&self.name).await?)
    }

    /// Fetches the ring from the `ConfigMap` in which the operator publishes it.
    ///
    /// # Errors
    /// Fails if the `ConfigMap` is missing or has no valid ring.
    pub async fn ring(&self) -> anyhow::Result<dynamo::ring::Ring> {
        let api: Api<ConfigMap> = Api::namespaced(self.client.clone(), &self.namespace);
        let data = api.get(&format!("{}-ring", self.name)).await?.data;
        let json = data.and_then(|mut data| data.remove("ring.json")).context("the ring has no document")?;
        Ok(dynamo::ring::from_json(json.as_bytes())?)
    }

    /// Runs `kubectl apply` on a manifest in the cluster's namespace.
    ///
    /// # Errors
    /// Fails with the error output of `kubectl`.
    pub async fn apply(&self, manifest: &str) -> anyhow::Result<()> {
        kubectl_ok(&["-n", &self.namespace, "apply", "-f", "-"], manifest).await.map(drop)
    }

    /// Applies a JSON merge patch to the resource, through the API instead of `kubectl`.
    ///
    /// # Errors
    /// Fails if the patch is invalid JSON, or the API server rejects it.
    pub async fn patch(&self, patch: &str) -> anyhow::Result<()> {
        let api: Api<KeyValueCluster> = Api::namespaced(self.client.clone(), &self.namespace);
        let patch: serde_json::Value = serde_json::from_str(patch)?;
        api.patch(&self.name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        Ok(())
    }

    /// Runs `kubectl scale` on the resource.
    ///
    /// # Errors
    /// Fails with the error output of `kubectl`.
    pub async fn scale(&self, replicas: i32) -> anyhow::Result<()> {
        let (kvc, count) = (format!("kvc/{}", self.name), format!("--replicas={replicas}"));
        kubectl_ok(&["-n", &self.namespace, "scale", &kvc, &count], "").await.map(drop)
    }

    /// Polls the resource until `done` returns true for it.
    ///
    /// # Errors
    /// Fails after `timeout`. The error contains the last status and `description`, which names the awaited state.
    pub async fn wait_until(
        &self,
        description: &str,
        timeout: Duration,
        mut done: impl FnMut(&KeyValueCluster) -> bool,
    ) -> anyhow::Result<KeyValueCluster> {
        let start = Instant::now();
        let mut last_status = String::from("never read");
        while start.elapsed() < timeout {
            match self.get().await {
                Ok(cluster) if done(&cluster) => return Ok(cluster),
                Ok(cluster) => last_status = serde_json::to_string(&cluster.status)?,
                Err(error) => last_status = error.to_string(),
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        bail!("{}/{}: not {description} after {timeout:?}; status: {last_status}", self.namespace, self.name)
    }

    /// Waits until the ring has `replicas` members, rebalancing has finished and every pod is ready.
    ///
    /// # Errors
    /// Fails like [`Kvc::wait_until`].
    pub async fn wait_until_settled(&self, replicas: i32, timeout: Duration) -> anyhow::Result<KeyValueCluster> {
        self.wait_until(&format!("settled with {replicas} replicas"), timeout, |cluster| {
            is_settled(cluster, replicas)
        })
        .await
    }

    /// Lists the cluster's pods.
    ///
    /// # Errors
    /// Fails if the API request fails.
    pub async fn pods(&self) -> anyhow::Result<Vec<Pod>> {
        let api: Api<Pod> = Api::namespaced(self.client.clone(), &self.namespace);
        let selector = self.get().await?.status.and_then(|status| status.selector).context("no selector yet")?;
        Ok(api.list(&ListParams::default().labels(&selector)).await?.items)
    }

    /// Returns the address of the client Service's RESP port.
    ///
    /// # Errors
    /// Fails if the Service does not exist.
    pub async fn address(&self) -> anyhow::Result<String> {
        let api: Api<Service> = Api::namespaced(self.client.clone(), &self.namespace);
        let service = api.get(&self.name).await?;
        let ip = service.spec.and_then(|spec| spec.cluster_ip).context("the Service has no address")?;
        Ok(format!("{ip}:6379"))
    }

    /// Returns `user:password@address` for a URL, with the credentials from the Secret that applications use. `address` overrides
    /// the Service's address, for example with a port-forward.
    ///
    /// # Errors
    /// Fails if the Secret or the Service does not exist.
    pub async fn address_with_credentials(&self, address: Option<&str>) -> anyhow::Result<String> {
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &self.namespace);
        let data = api.get(&format!("{}-user", self.name)).await?.data.unwrap_or_default();
        let text = |key: &str| {
            let value = data.get(key).with_context(|| format!("the Secret has no key {key}"))?;
            anyhow::Ok(std::str::from_utf8(&value.0)?.to_owned())
        };
        let address = match address {
            Some(address) => address.to_owned(),
            None => self.address().await?,
        };
        Ok(format!("{}:{}@{address}", text("user")?, text("password")?))
    }
}

/// Whether the ring has exactly `replicas` members, no rebalance is in progress and every pod is ready.
#[must_use]
pub fn is_settled(cluster: &KeyValueCluster, replicas: i32) -> bool {
    let Some(status) = &cluster.status else { return false };
    status.observed_generation == cluster.metadata.generation
        && status.phase.as_deref() == Some("Running")
        && status.ready_replicas == replicas
        && status.replicas == replicas
        && status.rebalance.is_none()
        && status.ring.as_ref().is_some_and(|ring| ring.members == replicas)
}

/// Returns the path of a binary of this workspace, built in the same profile as the calling test.
///
/// # Errors
/// Fails if it has not been built.
pub fn sibling_binary(name: &str) -> anyhow::Result<std::path::PathBuf> {
    let exe = std::env::current_exe()?;
    // Cargo puts a test's executable somewhere below PROFILE/build.
    let build_directory = exe.ancestors().find(|directory| directory.ends_with("build"));
    let profile_directory = build_directory
        .and_then(|build| build.parent())
        .context("the test binary is not in a target directory")?;
    if std::env::var_os("ANNULUS_PROGRAMS_BUILT").is_none() {
        static IS_BUILT: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
        ensure!(*IS_BUILT.get_or_init(|| build_programs(profile_directory)), "the binaries cannot be built");
    }
    let path = profile_directory.join(name);
    ensure!(path.exists(), "{} is not built: cargo build --workspace --bin {name}", path.display());
    Ok(path)
}

/// Brings the binaries up to date, which Cargo does not do for the tests of another package. Returns whether that succeeded.
fn build_programs(profile_directory: &std::path::Path) -> bool {
    let mut cargo = std::process::Command::new(env!("CARGO"));
    cargo.args(["build", "--quiet", "--workspace", "--target-dir"]).args(profile_directory.parent());
    cargo.args(["--bin=annulus-node", "--bin=annulus-operator", "--bin=kubectl-annulus"]);
    if let Some(profile) = profile_directory.file_name().filter(|&profile| profile != "debug") {
        cargo.arg("--profile").arg(profile);
    }
    // Cargo has set these for the test. Some build scripts would run again because of them.
    for (name, _) in std::env::vars() {
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    cargo.status().is_ok_and(|status| status.success())
}
