//! Tests the sidecar, which is injected into pods with the label `annulus.dev/store` and serves that store on localhost.
//!
//! A *store* is a `KeyValueCluster`. `Kvc` is a handle to one, and `manifest` builds its YAML from a name and a spec. The last
//! argument of `kubectl` and `kubectl_ok` is the standard input.

use crate::harness::{WAIT_TIMEOUT, clean_up, cluster, connect_once, fresh_namespace, manifest};
use annulus_tests::kvc::{Kvc, kubectl, kubectl_ok};
use anyhow::{Context, bail, ensure};
use std::process::Command;
use std::time::{Duration, Instant};

/// The sidecar's port. The tests override the default, 6379. An application that listens on 6379 itself must do the same.
pub const PORT: u16 = 6380;
/// The `replicas` of the stores that these tests create.
const REPLICAS: i32 = 3;

/// Returns a pod template with the store label. Its container runs `script` under the strictest Pod Security Standard.
/// `extra_annotations` is appended to a YAML flow mapping, so it is either empty or starts with a comma.
pub fn template(store: &str, extra_annotations: &str, restart_policy: &str, script: &str) -> String {
    let script = serde_json::json!(script);
    format!(
        "template:
    metadata:
      labels: {{app: web, annulus.dev/store: {store}}}
      annotations: {{annulus.dev/sidecar-port: \"{PORT}\", annulus.dev/sidecar-http-port: \"9191\"{extra_annotations}}}
    spec:
      restartPolicy: {restart_policy}
      terminationGracePeriodSeconds: 1
      securityContext: {{runAsNonRoot: true, runAsUser: 1000, seccompProfile: {{type: RuntimeDefault}}}}
      containers:
        - name: web
          image: localhost/shell:1
          args: [-c, {script}]
          securityContext: {{allowPrivilegeEscalation: false, capabilities: {{drop: [ALL]}}}}
"
    )
}

fn job(name: &str, store: &str, extra_annotations: &str, script: &str) -> String {
    let template = template(store, extra_annotations, "Never", script);
    format!("apiVersion: batch/v1\nkind: Job\nmetadata: {{name: {name}}}\nspec:\n  backoffLimit: 0\n  {template}")
}

/// Returns a shell command that sends a request to localhost.
fn request_command(request: &str) -> String {
    format!("printf '{request}\\r\\n' | nc 127.0.0.1 {PORT}")
}

/// Builds the image `localhost/shell`, which the test pods run, and loads it into Kubernetes.
pub fn load_shell_image() -> anyhow::Result<()> {
    for script in ["../images/build.sh", "../images/load.sh"] {
        let output = Command::new(script).arg("shell").output()?;
        ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

/// Waits until a Job has succeeded.
async fn wait_for_job(namespace: &str, job: &str) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let path = "jsonpath={.status.succeeded},{.status.failed}";
        let state = kubectl_ok(&["-n", namespace, "get", "job", job, "-o", path], "").await?;
        let (has_succeeded, has_failed) = (state == "1,", state == ",1");
        if has_succeeded {
            println!("the Job {job} finished after {:.1} s", started.elapsed().as_secs_f64());
            return Ok(());
        }
        if has_failed || started.elapsed() > WAIT_TIMEOUT {
            let select = format!("job-name={job}");
            let log = ["-n", namespace, "logs", "-l", &select, "--all-containers", "--prefix"];
            bail!("{job} is {state:?}: {}", String::from_utf8_lossy(&kubectl(&log, "").await?.stdout));
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
}

/// Scales the operator's Deployment, and waits for its pods.
async fn scale_operator(replicas: u32) -> anyhow::Result<()> {
    let operator = ["-n", "annulus-system", "-l", "app.kubernetes.io/name=annulus-operator"];
    let replicas_flag = format!("--replicas={replicas}");
    kubectl_ok(&[&["scale", "deployment"], &operator[..], &[&replicas_flag]].concat(), "").await?;
    let condition = if replicas == 0 { "--for=delete" } else { "--for=condition=Ready" };
    kubectl(&[&["wait", "pod"], &operator[..], &[condition, "--timeout=60s"]].concat(), "").await.map(drop)
}

/// Fails unless Kubernetes is recent enough to inject the sidecar.
pub async fn require_injection() -> anyhow::Result<()> {
    let version = kube::Client::try_default().await?.apiserver_version().await?.git_version;
    let is_supported = version.split('.').nth(1).context("no minor version")?.parse::<u32>()? >= 34;
    ensure!(is_supported, "Kubernetes {version} cannot inject the sidecar; this test needs 1.34 or later");
    Ok(())
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e-short"]
async fn sidecar_from_the_manual_serves_a_job() -> anyhow::Result<()> {
    load_shell_image()?;
    let kvc = cluster("sidecar-manual", REPLICAS, "").await?;
    let manual = std::fs::read_to_string("../docs/connect.md")?;
    let example = manual.split("spec: # of a pod").nth(1).and_then(|rest| rest.split("```").next());
    let example = example.context("the manual has no example")?;
    let example =
        example.replace("IMAGE", "localhost/annulus-node:dev").replace("demo-", "kv-").replace('\n', "\n    ");
    let script = "printf 'SET done yes\\r\\n' | nc 127.0.0.1 6379 | grep OK";
    let unlabelled = job("manual", "kv", "", script).replace(", annulus.dev/store: kv", "");
    kvc.apply(&(unlabelled + &example)).await?;
    wait_for_job(&kvc.namespace, "manual").await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e-short"]
async fn labelled_application_reaches_a_store_that_is_created_later() -> anyhow::Result<()> {
    require_injection().await?;
    load_shell_image()?;
    fresh_namespace("sidecar").await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, "sidecar", "kv");
    let visits = format!("while :; do {}; sleep 1; done", request_command("INCR visits"));
    let template = template("kv", "", "Always", &visits);
    kvc.apply(&format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: web}}\nspec:\n  selector: {{matchLabels: {{app: web}}}}\n  {template}"
    ))
    .await?;
    kubectl_ok(&["-n", "sidecar", "rollout", "status", "deployment/web", "--timeout=60s"], "")
        .await
        .context("the application must start even though the store does not exist yet")?;
    kvc.apply(&manifest("kv", &format!("replicas: {REPLICAS}\npartitions: 256\nstorage: {{size: 1Gi}}"))).await?;
    kvc.wait_until_settled(REPLICAS, WAIT_TIMEOUT).await?;
    let started = Instant::now();
    let last_line = ["-n", "sidecar", "logs", "deployment/web", "-c", "web", "--tail=1"];
    // A successful `INCR` logs a RESP integer, which starts with a colon.
    while !kubectl_ok(&last_line, "").await?.starts_with(':') {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "the application does not find the store");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    println!("the store was ready, and the application found it {:.1} s later", started.elapsed().as_secs_f64());

    // Injection must also work while the operator is down.
    scale_operator(0).await?;
    let cpu_annotation = ", annulus.dev/sidecar-cpu: 20m";
    kvc.apply(&job("once", "kv", cpu_annotation, &format!("{} | grep OK", request_command("SET done yes"))))
        .await?;
    let result = wait_for_job("sidecar", "once").await;
    scale_operator(1).await?;
    result.context("the Job must succeed while the operator is down")?;

    let requested = "jsonpath={.items[0].spec.initContainers[0].resources.requests.cpu}";
    for (pods, expected) in [("job-name=once", "20m"), ("app=web,!job-name", "10m")] {
        let requested = kubectl_ok(&["-n", "sidecar", "get", "pods", "-l", pods, "-o", requested], "").await?;
        ensure!(requested == expected, "the sidecar of {pods} requests {requested} CPU");
    }

    let restarts = "jsonpath={.items[*].status.initContainerStatuses[*].restartCount}";
    let restarts = kubectl_ok(&["-n", "sidecar", "get", "pods", "-l", "app=web", "-o", restarts], "").await?;
    ensure!(restarts.split(' ').all(|count| count == "0"), "sidecars were restarted: {restarts}");
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e-short"]
async fn service_account_authenticates_from_another_namespace_without_a_secret() -> anyhow::Result<()> {
    require_injection().await?;
    load_shell_image()?;
    fresh_namespace("sidecar-web").await?;
    fresh_namespace("sidecar-store").await?;
    let kvc = Kvc::new(kube::Client::try_default().await?, "sidecar-store", "kv");
    let users = "--from-literal=users.acl=user system:serviceaccount:sidecar-web:default on ~web:* +@all\n";
    kubectl_ok(&["-n", "sidecar-store", "create", "secret", "generic", "users", users], "").await?;
    let auth = "{secretName: users, namespaces: [{name: sidecar-web, keyPrefix: \"other:\"}]}";
    let spec = format!(
        "replicas: {REPLICAS}\npartitions: 256\nstorage: {{size: 1Gi}}\nauth: {auth}\ntls: {{clients: Optional}}"
    );
    kvc.apply(&manifest("kv", &spec)).await?;
    let user = "apiVersion: annulus.dev/v1alpha1\nkind: KeyValueUser\nmetadata: {name: other}\nspec:\n  cluster: {name: kv, namespace: sidecar-store}\n  rules: \"~other:* +@all\"\n";
    kubectl_ok(&["-n", "sidecar-web", "apply", "-f", "-"], user).await?;
    kvc.wait_until_settled(REPLICAS, WAIT_TIMEOUT).await?;
    // By default, the sidecar logs in as the pod's service account, which may access only `web:*`.
    let script = format!(
        "until {} | grep OK; do sleep 1; done; {} | grep NOPERM",
        request_command("SET web:greeting hello"),
        request_command("SET other:greeting hello")
    );
    // A store in another namespace is named as `NAME.NAMESPACE`.
    let web = job("web", "kv.sidecar-store", "", &script);
    kubectl_ok(&["-n", "sidecar-web", "apply", "-f", "-"], &web).await?;
    wait_for_job("sidecar-web", "web").await?;
    kubectl_ok(&["-n", "sidecar-web", "wait", "kvuser/other", "--for=condition=Ready", "--timeout=300s"], "")
        .await?;
    // With the annotation `annulus.dev/user`, the sidecar logs in as the `KeyValueUser` named `other`, which may access `other:*`.
    let script = format!("{} | grep OK", request_command("SET other:greeting hello"));
    let other = job("other", "kv.sidecar-store", ", annulus.dev/user: other", &script);
    kubectl_ok(&["-n", "sidecar-web", "apply", "-f", "-"], &other).await?;
    wait_for_job("sidecar-web", "other").await?;

    // Without a sidecar, a service account token is accepted as a password only if its audience is the store.
    let client = redis::Client::open(format!("redis://{}/", kvc.address().await?))?;
    let log_in = async |audience: &[&str]| {
        let create = ["-n", "sidecar-web", "create", "token", "default"];
        let token = kubectl_ok(&[&create, audience].concat(), "").await?;
        let mut connection = connect_once(&client).await?;
        let account = "system:serviceaccount:sidecar-web:default";
        anyhow::Ok(redis::cmd("AUTH").arg(account).arg(token.trim()).exec_async(&mut connection).await)
    };
    let refused = log_in(&[]).await?.err().context("a token for the API server was accepted")?;
    ensure!(refused.to_string().contains("audience"), "{refused}");
    log_in(&["--audience=kv.sidecar-store.svc"]).await??;
    kubectl_ok(&["delete", "namespace", "sidecar-web", "--wait=true", "--timeout=120s"], "").await?;
    clean_up(&kvc).await
}
