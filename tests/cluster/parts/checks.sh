# shellcheck shell=bash disable=SC2016,SC2317
# The checks of selftest.sh. Each is a function that fails if the local Kubernetes cluster lacks a feature.
#
# Most checks use the StatefulSet `peers` from manifests/selftest.yaml. Each of its three pods serves its own name over HTTP on port
# 8000, and appends "begun" to /data/life when it starts and "ended" on SIGTERM. The Service peers-any selects all three pods.
# The caller sets $folder (tests/cluster), $run (the cluster's state directory) and $cgroup (the name of the cluster's cgroup).
# in-cluster.sh runs a command in the cluster's network namespace.

k() { "$folder/in-cluster.sh" kubectl --namespace=selftest "$@"; }

# run_in_pod POD SCRIPT
run_in_pod() { k exec "$1" -- sh -ec "$2"; }

# fails COMMAND...: succeeds only if the command fails.
fails() {
  ! "$@" || {
    echo "should have failed: $*"
    return 1
  }
}

# eventually COMMAND...: retries the command for up to 30 seconds.
eventually() {
  local deadline=$((SECONDS + 30))
  until "$@"; do
    ((SECONDS < deadline)) || return 1
    sleep 0.3
  done
}

# The tests replace and delete resources, so they must never pick up the cluster of the user's current context. target.sh,
# which selects the cluster, may use an existing one only if CONTEXT names it.
needs_context_for_existing() {
  [[ $(env -u ANNULUS_TARGET -u CONTEXT KUBECONFIG=/somewhere/config "$folder/target.sh") != *TARGET=context* ]]
  fails env -u CONTEXT ANNULUS_TARGET=context KUBECONFIG=/somewhere/config "$folder/target.sh"
}

# Waits until all pods of the StatefulSet are ready.
three_ready() { k rollout status statefulset/peers --timeout=120s; }

# http_get HOST PORT: fetches a page from inside the pod peers-0. Uses nc, because wget in Debian's static BusyBox always crashes.
http_get() { run_in_pod peers-0 "printf 'GET / HTTP/1.0\r\n\r\n' | nc -w 5 $1 $2 | tail -n 1"; }

peers_resolve() {
  local index
  for index in 0 1 2; do
    [[ $(http_get "peers-$index.peers" 8000) == "peers-$index" ]]
    "$folder/in-cluster.sh" getent hosts "peers-$index.peers.selftest.svc.cluster.local"
  done
  fails "$folder/in-cluster.sh" getent hosts nowhere.example
}

# The Service routes requests from peers-0 to all three pods, including peers-0 itself.
service_reaches_all() {
  local round answered=
  for round in {1..24}; do
    answered+="$(http_get peers-any 80) "
    [[ $answered != *peers-0* || $answered != *peers-1* || $answered != *peers-2* ]] || break
  done
  echo "after $round requests: $answered"
  [[ $answered == *peers-0* && $answered == *peers-1* && $answered == *peers-2* ]]
}

# The three pods run on three different nodes. Each node is in its own zone.
spread_over_zones() { [[ $(k get pods -o 'jsonpath={.items[*].spec.nodeName}' | tr ' ' '\n' | sort -u | wc -l) == 3 ]]; }

# kubectl logs returns a pod's output.
logs_tell() { k logs peers-1 | grep -q '^serving as peers-1$'; }

# The pod runs as user 65532 and can write to its volume, which belongs to its fsGroup, 65532.
volume_is_theirs() { run_in_pod peers-0 'id -u | grep -qx 65532 && touch /data/mine && stat -c %g /data | grep -qx 65532'; }

# A deleted pod shuts down gracefully, and its replacement gets the same volume.
graceful_end() {
  run_in_pod peers-2 'test "$(cat /data/life)" = begun'
  k delete pod peers-2 --wait
  three_ready
  run_in_pod peers-2 'tail -n 2 /data/life | tr "\n" " " | grep -q "ended begun"'
}

# The kubelet restarts a container after all processes in its pod's cgroup are killed.
crash_restarts() {
  local restart_count
  restart_count=$(k get pod peers-1 -o 'jsonpath={.status.containerStatuses[0].restartCount}')
  "$folder/in-cluster.sh" bash -c "kill -KILL \$(cat \$(find /sys/fs/cgroup/*/$cgroup /sys/fs/cgroup/$cgroup -path \"*\$1*\" -name cgroup.procs 2>/dev/null) | sort -u)" \
    _ "$(k get pod peers-1 -o 'jsonpath={.metadata.uid}')"
  k wait pod/peers-1 --for="jsonpath={.status.containerStatuses[0].restartCount}=$((restart_count + 1))" --timeout=60s
  three_ready
}

# Pod Security admission rejects a pod that does not meet the `restricted` standard.
unrestricted_is_refused() { fails k run refused --image=localhost/shell:1 --restart=Never -- true; }

budget_blocks_eviction() {
  local response
  k scale statefulset/peers --replicas=3
  k wait pdb/peers --for='jsonpath={.status.disruptionsAllowed}=1' --timeout=60s
  k delete pod peers-0 --wait=false
  response=$(k create -f - --raw /api/v1/namespaces/selftest/pods/peers-1/eviction <<<'{"apiVersion":"policy/v1","kind":"Eviction","metadata":{"name":"peers-1"}}' 2>&1 || true)
  grep -qi 'disruption budget' <<<"$response"
  k wait pod/peers-0 --for=delete --timeout=30s || true
  three_ready
}

# The API server enforces the CEL validation rules of a CRD.
cel_refuses() {
  k apply -f - <<'EOF'
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: probes.selftest.annulus.dev}
spec:
  group: selftest.annulus.dev
  scope: Namespaced
  names: {kind: Probe, plural: probes, singular: probe}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            properties: {replicas: {type: integer}, copies: {type: integer}}
            required: [replicas, copies]
            x-kubernetes-validations: [{rule: "self.replicas >= self.copies", message: "more replicas, please"}]
EOF
  k wait crd/probes.selftest.annulus.dev --for=condition=Established --timeout=30s
  local probe='{apiVersion: selftest.annulus.dev/v1, kind: Probe, metadata: {name: p}, spec: {replicas: 1, copies: 3}}'
  eventually is_rejected_with_cel_message "$probe"
}

is_rejected_with_cel_message() { fails k apply -f - <<<"$1" 2>&1 | tee /dev/stderr | grep 'more replicas, please'; }

scale_down() {
  k scale statefulset/peers --replicas=1
  k wait pod/peers-1 pod/peers-2 --for=delete --timeout=60s
}

# Deleting the claim deletes the volume's directory on the node.
claim_is_reclaimed() {
  local volume
  volume=$(k get pvc data-peers-2 -o 'jsonpath={.spec.volumeName}')
  compgen -G "$run/node-*/volumes/${volume}_*" >/dev/null
  k delete pvc data-peers-2 --timeout=60s
  k wait pv "$volume" --for=delete --timeout=60s
  ! compgen -G "$run/node-*/volumes/${volume}_*" >/dev/null
}

claim_is_retained() {
  local volume
  volume=$(k get pvc data-peers-1 -o 'jsonpath={.spec.volumeName}')
  k patch pv "$volume" -p '{"spec": {"persistentVolumeReclaimPolicy": "Retain"}}'
  k delete pvc data-peers-1 --timeout=60s
  k wait pv "$volume" --for='jsonpath={.status.phase}=Released' --timeout=60s
  compgen -G "$run/node-*/volumes/${volume}_*" >/dev/null
}

port_forwards() {
  # shellcheck disable=SC2016 # the inner shell expands these
  "$folder/in-cluster.sh" bash -c '
    kubectl --namespace=selftest port-forward pod/peers-0 18000:8000 >/dev/null & forward=$!
    trap "kill $forward" EXIT
    for _ in $(seq 50); do
      exec 3<>/dev/tcp/127.0.0.1/18000 && break
      sleep 0.1
    done 2>/dev/null
    printf "GET / HTTP/1.0\r\n\r\n" >&3 && grep -q peers-0 <&3'
}

# The cluster's network has no link to the host's network. The host's addresses and external addresses must therefore be
# unreachable, both from the cluster's network namespace and from a pod.
no_way_out() {
  local address
  for address in $(hostname -I) 192.0.2.1; do
    [[ $address != *:* ]] || continue
    fails "$folder/in-cluster.sh" timeout 2 bash -c "exec 3<>/dev/tcp/$address/22"
    fails run_in_pod peers-0 "nc -w 2 $address 22 </dev/null"
  done
  "$folder/in-cluster.sh" ip -o link | tee /dev/stderr | fails grep -v ' lo: \| eth0: \|link-netns cni-'
}

node_comes_back() {
  local node
  node=$(k get pod peers-0 -o 'jsonpath={.spec.nodeName}')
  "$folder/node.sh" crash "$node"
  fails run_in_pod peers-0 true
  "$folder/node.sh" start "$node"
  eventually run_in_pod peers-0 'test "$(grep -c begun /data/life)" -gt 1'
  eventually three_ready
}
