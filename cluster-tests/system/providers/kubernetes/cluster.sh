# shellcheck shell=bash disable=SC2154
# A Kubernetes cluster of one machine. Sourced by kubernetes.sh in new namespaces, with $work as the working directory.

readonly machine=10.77.0.1 api_service=10.78.0.1 registry=127.0.0.1:5000
# The hash is what `htpasswd -B` makes of the password.
readonly registry_login='puller:a???~~~>>>b'
# shellcheck disable=SC2016
readonly registry_passwords='puller:$2y$05$abcdefghijklmnopqrstuu38ZkS1C.HGryvH1pRHQoJc9TItBhYSK'
export KUBECONFIG=$work/admin.kubeconfig CONTAINERD_ADDRESS=/run/containerd/containerd.sock

# pretend FILE CONTENT: covers a file in this namespace only.
pretend() {
  local copy
  copy=$(mktemp "$work/pretended.XXXXXX")
  printf '%s\n' "$2" > "$copy"
  mount --bind "$copy" "$1"
}

prepare_namespaces() {
  local dir setting top
  pretend /etc/resolv.conf "nameserver $machine"$'\nsearch cluster.local'
  # Containerd and the kubelet write to fixed paths below these.
  for dir in /run /var/lib /var/log; do mount -t tmpfs none "$dir"; done
  # The kubelet would change these settings for the whole machine, unless it finds its own values.
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    pretend "/proc/sys/${setting%=*}" "${setting#*=}"
  done
  if [[ -f /sys/fs/cgroup/cgroup.controllers ]]; then
    mkdir "/sys/fs/cgroup/$cgroup"
  else
    for top in /sys/fs/cgroup/*; do mkdir -p "$top/$cgroup"; done
    for setting in cpus mems; do cat "/sys/fs/cgroup/cpuset/cpuset.$setting" > "/sys/fs/cgroup/cpuset/$cgroup/cpuset.$setting"; done
  fi
  # The bridge also has the address of the Service `kubernetes`, so no kube-proxy is needed.
  ip link set lo up
  ip link add pods type bridge
  ip link set pods address 02:00:00:00:00:01 up
  ip address add "$machine/24" dev pods
  ip address add "$api_service/32" dev pods
}

# All components share one identity, which has all rights. The code under test uses service accounts.
start_control_plane() {
  openssl req -x509 -newkey rsa:2048 -nodes -days 1 -subj /CN=kubernetes \
    -keyout ca-key.pem -out ca.pem 2> /dev/null
  openssl req -x509 -newkey rsa:2048 -nodes -days 1 -subj /O=system:masters/CN=admin -CA ca.pem -CAkey ca-key.pem \
    -addext basicConstraints=CA:FALSE -addext "subjectAltName=IP:$machine,IP:$api_service,DNS:kubernetes.default.svc" \
    -keyout key.pem -out cert.pem 2> /dev/null
  {
    kubectl config set-cluster tests --server "https://$machine" --certificate-authority ca.pem --embed-certs
    kubectl config set-credentials admin --client-certificate cert.pem --client-key key.pem --embed-certs
    kubectl config set-context tests --cluster tests --user admin
    kubectl config use-context tests
  } > /dev/null
  start etcd etcd --data-dir /var/lib/etcd
  start apiserver kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$machine" --secure-port 443 \
    --tls-cert-file cert.pem --tls-private-key-file key.pem --client-ca-file ca.pem --authorization-mode RBAC \
    --kubelet-client-certificate cert.pem --kubelet-client-key key.pem --kubelet-preferred-address-types InternalIP \
    --service-account-issuer https://kubernetes.default.svc --service-account-key-file key.pem \
    --service-account-signing-key-file key.pem --service-cluster-ip-range "${api_service%.*}.0/24"
  wait_for "the API server" kubectl get --raw /readyz
  start scheduler kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
  start controllers kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
    --service-account-private-key-file key.pem --root-ca-file ca.pem --flex-volume-plugin-dir /var/lib/volume-plugins
  printf '. {\n  bind %s\n  kubernetes cluster.local {\n    kubeconfig %s tests\n    ttl 1\n  }\n}\n' "$machine" "$KUBECONFIG" > Corefile
  start dns coredns -conf Corefile
}

start_machine() {
  mkdir cni
  jq -n --arg machine "$machine" '{cniVersion: "0.4.0", name: "pods", plugins: [{type: "bridge", bridge: "pods", ipam: {
    type: "host-local", subnet: ($machine | sub("1$"; "0/24")), routes: [{dst: "0.0.0.0/0", gw: $machine}]}}]}' > cni/pods.conflist
  cat > containerd.toml << END
version = 2
root = "$work/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/sandbox:test"
# In a container or a restricted machine, not even root may lower the score.
restrict_oom_score_adj = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$work/cni"}
END
  start containerd containerd --config containerd.toml
  wait_for containerd ctr version
  cat > kubelet.yaml << END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: $work/ca.pem}}
cgroupRoot: /$cgroup
clusterDNS: [$machine]
clusterDomain: cluster.local
resolvConf: ""
failCgroupV1: false
failSwapOn: false
makeIPTablesUtilChains: false
volumePluginDir: /var/lib/volume-plugins
# A full disk of the host must not evict Pods or remove images that cannot be pulled again.
evictionHard: {memory.available: 100Mi}
imageGCHighThresholdPercent: 100
END
  start kubelet kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --root-dir "$work/kubelet" \
    --hostname-override machine --node-ip "$machine"
}

# add_program ROOT PROGRAM PATH: copies a program into a tree, with the libraries that it needs.
add_program() {
  install -D "$2" "$1$3"
  { ldd "$2" 2> /dev/null || true; } | { grep -o '/[^ ]*' || true; } | xargs -r cp --dereference --parents --target-directory "$1"
}

# import_image NAME CONFIG ROOT…: gives the kubelet an image with one layer for each tree. CONFIG is the JSON of its settings.
# $namespace is the namespace of containerd, if the kubelet is not to see the image.
import_image() {
  local dir root layers=() digests=()
  dir=$(mktemp -d "$work/image.XXXXXX")
  for root in "${@:3}"; do
    layers+=("${root##*/}.tar")
    tar -C "$root" -cf "$dir/${layers[-1]}" .
    digests+=("sha256:$(sha256sum < "$dir/${layers[-1]}" | cut -d' ' -f1)")
  done
  jq -n --argjson config "$2" --arg architecture "$(dpkg --print-architecture)" '{os: "linux", architecture: $architecture,
    config: ({Env: ["PATH=/usr/bin:/bin"]} + $config), rootfs: {type: "layers", diff_ids: $ARGS.positional}}' \
    --args "${digests[@]}" > "$dir/config.json"
  jq -n --arg name "$1" '[{Config: "config.json", RepoTags: [$name], Layers: $ARGS.positional}]' \
    --args "${layers[@]}" > "$dir/manifest.json"
  tar -C "$dir" -c manifest.json config.json "${layers[@]}" | ctr --namespace "${namespace:-k8s.io}" images import - > /dev/null
  rm -r "$dir"
}

# The tree `busybox`, and a registry whose image `private:test` needs a password.
start_images() {
  local name
  mkdir -p busybox/{bin,etc} && mkdir -m 1777 busybox/tmp
  cp /bin/busybox busybox/bin/
  for name in $(/bin/busybox --list); do [[ $name == busybox ]] || ln -s busybox "busybox/bin/$name"; done
  printf 'root:x:0:0::/:/bin/sh\nuser:x:1000:1000::/:/bin/sh\n' > busybox/etc/passwd
  import_image sandbox:test '{"Entrypoint": ["sleep", "86400"]}' busybox
  import_image busybox:test '{}' busybox

  say "$registry_passwords" > passwords
  jq -n --arg work "$work" --arg address "$registry" '{version: "0.1", http: {addr: $address},
    storage: {filesystem: {rootdirectory: "\($work)/registry"}}, auth: {htpasswd: {realm: "tests", path: "\($work)/passwords"}}}' \
    > registry.yaml
  start registry docker-registry serve registry.yaml
  namespace=private import_image "$registry/private:test" '{"WorkingDir": "/tmp"}' busybox
  wait_for "the registry" ctr --namespace private images push --plain-http --user "$registry_login" "$registry/private:test"
}

start_kubernetes() {
  prepare_namespaces
  start_control_plane
  start_machine
  start_images
  wait_for "the machine" kubectl wait --for condition=Ready --timeout 1s node/machine
}
