# shellcheck shell=bash
# Starts the test cluster's control plane: etcd, the API server, the controller manager and the scheduler.
#
# From settings.sh: $run is the cluster's state directory, $servers has the Kubernetes binaries, and $netns is the network namespace.
# From processes.sh: `spawn NAME CGROUP COMMAND...` starts a daemon, `weigh CGROUP SHARES` sets CPU shares, and
# `await NAME SECONDS STATE PROBE...` waits until the command PROBE succeeds. STATE is only a word for its error message.

control_plane=(etcd kube-apiserver kube-controller-manager kube-scheduler)

api_ready() { kubectl get --raw=/readyz; }

control_plane_alive() {
  local component
  for component in "${control_plane[@]}"; do
    alive "$component" || return 1
  done
  [[ -e $netns ]] && api_ready >/dev/null 2>&1
}

# A test cluster always starts empty, so etcd does not need to fsync.
start_etcd() {
  spawn etcd control-plane etcd --data-dir "$run/etcd" --unsafe-no-fsync \
    --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 \
    --listen-peer-urls http://127.0.0.1:2380
  weigh "$cgroup/control-plane" "$control_plane_shares"
}

etcd_answers() { in_netns bash -c 'exec 3<>/dev/tcp/127.0.0.1/2379'; }

# --kubelet-preferred-address-types: node names are not in DNS, so logs and exec must use IP addresses.
# --requestheader-…, --proxy-client-…: for requests that are forwarded to metrics-server.
# MutatingAdmissionPolicy: beta in Kubernetes 1.34 and 1.35, and on by default since 1.36.
# OwnerReferencesPermissionEnforcement: enabled here, because it is on by default in OpenShift.
start_api_server() {
  local features=()
  if ((server_minor == 34 || server_minor == 35)); then
    features=(--feature-gates=MutatingAdmissionPolicy=true --runtime-config=admissionregistration.k8s.io/v1beta1=true)
  fi
  spawn kube-apiserver control-plane "$servers/kube-apiserver" \
    --etcd-servers=http://127.0.0.1:2379 \
    --advertise-address="$node_network.1" --secure-port=6443 \
    --tls-cert-file="$run/pki/kube-apiserver.crt" --tls-private-key-file="$run/pki/kube-apiserver.key" \
    --client-ca-file="$run/pki/ca.crt" \
    --requestheader-client-ca-file="$run/pki/proxy.crt" --requestheader-extra-headers-prefix=X-Remote-Extra- \
    --requestheader-username-headers=X-Remote-User --requestheader-group-headers=X-Remote-Group \
    --proxy-client-cert-file="$run/pki/proxy.crt" --proxy-client-key-file="$run/pki/proxy.key" \
    --service-account-issuer=https://kubernetes.default.svc.cluster.local \
    --service-account-key-file="$run/pki/service-accounts.key" \
    --service-account-signing-key-file="$run/pki/service-accounts.key" \
    --service-cluster-ip-range="$service_network" \
    "${features[@]}" \
    --authorization-mode=Node,RBAC --allow-privileged=true \
    --enable-admission-plugins=NodeRestriction,OwnerReferencesPermissionEnforcement \
    --kubelet-preferred-address-types=InternalIP \
    --kubelet-client-certificate="$run/pki/apiserver-to-kubelet.crt" \
    --kubelet-client-key="$run/pki/apiserver-to-kubelet.key"
}

start_controllers() {
  spawn kube-controller-manager control-plane "$servers/kube-controller-manager" \
    --kubeconfig="$run/kube-controller-manager.conf" --leader-elect=false \
    --use-service-account-credentials --root-ca-file="$run/pki/ca.crt" \
    --service-account-private-key-file="$run/pki/service-accounts.key" \
    --flex-volume-plugin-dir="$run/volume-plugins"
  spawn kube-scheduler control-plane "$servers/kube-scheduler" \
    --kubeconfig="$run/kube-scheduler.conf" --leader-elect=false
}

start_control_plane() {
  start_etcd
  await etcd 60 answering etcd_answers
  start_api_server
  await kube-apiserver 180 ready api_ready
  start_controllers
}
