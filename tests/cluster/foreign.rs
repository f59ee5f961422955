//! Somebody else's programs on the hooks that Pintle uses.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use aya::programs::tc::{NlOptions, TcAttach, TcAttachType, TcHandle, qdisc_add_clsact};
use aya::programs::{CgroupAttachMode, CgroupSockAddr, SchedClassifier};
use aya::sys::{Stats, enable_stats};
use aya::{Ebpf, EbpfLoader};

use crate::harness::node::workspace;

/// Programs that let everything pass: Pintle's own, with maps in which there is nothing.
pub(crate) struct Foreign {
    links: Ebpf,
    filter: Ebpf,
    pins: PathBuf,
    /// The kernel counts runs as long as this is open.
    _stats: OwnedFd,
}

/// By hook, how often its program has run.
pub(crate) type Runs = BTreeMap<&'static str, u64>;

impl Foreign {
    /// Puts them on the node that the thread is on: on its uplink, on a pod's interface, and at the
    /// cgroup.
    pub(crate) fn attach(cgroup: &Path, interface: &str) -> Self {
        let pins = PathBuf::from(format!("/sys/fs/bpf/foreign-{}", std::process::id()));
        fs::create_dir_all(&pins).unwrap();
        let load = || {
            let object = workspace().join("agent-ebpf/pintle.bpf.o");
            let mut loader = EbpfLoader::new();
            loader.default_map_pin_directory(&pins);
            loader.load_file(object).unwrap()
        };
        let (mut links, mut filter) = (load(), load());
        let interface = CString::new(interface).unwrap();
        for (name, interface, direction) in [
            ("uplink_ingress", c"up0", TcAttachType::Ingress),
            ("uplink_egress", c"up0", TcAttachType::Egress),
            ("pod_answers", interface.as_c_str(), TcAttachType::Egress),
        ] {
            let program = classifier(&mut links, name);
            program.load().unwrap();
            program.attach(interface, direction).unwrap();
        }
        let program = links.program_mut("connect4").unwrap();
        let program: &mut CgroupSockAddr = program.try_into().unwrap();
        program.load().unwrap();
        let cgroup = File::open(cgroup).unwrap();
        program.attach(cgroup, CgroupAttachMode::Single).unwrap();

        qdisc_add_clsact(c"up0").unwrap();
        let options = NlOptions {
            priority: 7,
            handle: TcHandle::new(0, 7),
            classid: None,
        };
        let program = classifier(&mut filter, "pod_answers");
        program.load().unwrap();
        let parent = TcAttachType::Ingress.into();
        let attached = program.attach(c"up0", TcAttach::Netlink { parent, options });
        attached.unwrap();
        Self {
            links,
            filter,
            pins,
            _stats: enable_stats(Stats::RunTime).unwrap(),
        }
    }

    pub(crate) fn runs(&self) -> Runs {
        let hooks = [
            ("uplink, in", &self.links, "uplink_ingress"),
            ("uplink, out", &self.links, "uplink_egress"),
            ("uplink, clsact", &self.filter, "pod_answers"),
            ("pod", &self.links, "pod_answers"),
            ("cgroup", &self.links, "connect4"),
        ];
        let runs = hooks.map(|(hook, ebpf, name)| {
            let program = ebpf.program(name).unwrap();
            (hook, program.info().unwrap().run_count())
        });
        runs.into()
    }
}

impl Drop for Foreign {
    fn drop(&mut self) {
        let _removed = fs::remove_dir_all(&self.pins);
    }
}

fn classifier<'a>(ebpf: &'a mut Ebpf, name: &str) -> &'a mut SchedClassifier {
    ebpf.program_mut(name).unwrap().try_into().unwrap()
}
