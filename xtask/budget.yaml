# Written by `cargo xtask budget --record`; see "Budget" in xtask/README.md.
# code: KiB of each crate in the release binary. steps, tests: percent of the time of `cargo xtask test`.
steps:
  cpus: 2
  figures:
    clippy and build: 48.1
    "clippy and build: xtask": 3.2
    "clippy: BPF programs": 1.0
    house rules: 0.3
    rustfmt: 0.4
    tests: 47.0
tests:
  cpus: 2
  figures:
    pintle-agent: 0.7
    pintle-api: 0.6
    pintle-apiserver: 5.3
    pintle-backup: 0.4
    pintle-bgp: 0.2
    pintle-cel: 0.1
    pintle-client: 0.0
    pintle-control-plane: 0.8
    "pintle-control-plane::servers": 3.1
    pintle-controllers: 0.7
    "pintle-controllers::controllers": 3.6
    pintle-cri: 0.0
    pintle-datapath: 15.6
    "pintle-datapath::keeper": 0.0
    pintle-datastore: 1.2
    pintle-ebpf-abi: 0.0
    pintle-etcd: 0.2
    pintle-explain: 0.4
    pintle-fencing: 0.2
    pintle-host: 0.0
    pintle-http: 0.0
    pintle-image: 0.2
    "pintle-image::image": 0.8
    pintle-import: 0.0
    pintle-kube-types: 0.3
    pintle-lab: 0.2
    pintle-metrics: 0.0
    pintle-needs: 0.0
    pintle-pki: 0.0
    pintle-progress: 0.0
    pintle-proto: 0.0
    pintle-reason: 0.0
    pintle-runtime: 0.0
    "pintle-runtime::runtime": 0.4
    pintle-samples: 0.0
    pintle-scheduler: 1.5
    pintle-session: 0.1
    pintle-shim: 0.1
    pintle-store: 6.6
    pintle-streaming: 0.0
    pintle-structural: 0.1
    pintle-supervisor: 0.0
    pintle-tls: 0.1
    pintle-transfer: 1.5
    pintle-ui: 0.0
    pintle-upgrade: 0.2
    pintle-util: 0.0
    pintle-view: 0.1
    pintle-volumes: 0.4
    pintle-wait: 0.0
    pintle-yaml: 0.2
    "pintle::bin/pintle": 0.4
    "pintle::cluster": 23.3
    "pintle::privileged": 29.6
    "xtask::bin/xtask": 0.8
