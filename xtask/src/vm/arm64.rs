//! `cargo xtask vm --arm64`: the static arm64 binary on Debian's kernels, set up like those of common boards.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use clap::ValueEnum;

use super::{Checks, console, kernel, qemu};
use crate::static_build::{self, Arch};
use crate::{images, setup, target_dir};

/// The guest script's programs and their libraries.
const PACKAGES: [&str; 13] = [
    "busybox-static",
    "iproute2",
    "kubernetes-client",
    "libbpf1",
    "libbsd0",
    "libc6",
    "libcap2",
    "libelf1",
    "libmd0",
    "libmnl0",
    "libpcre2-8-0",
    "libselinux1",
    "zlib1g",
];

/// A processor and a kernel.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Board {
    /// Linux 6.1 with 4 KiB pages and BTF
    Debian,
    /// Linux 6.12 with 4 KiB pages, on Armv8.0, without BTF, PSI and the memory controller
    Pi4,
    /// Linux 6.12 with 16 KiB pages, without BTF and PSI
    Pi5,
}

/// Boots these boards, or all, with this binary or a new one.
pub(crate) fn run_arm64(workspace: &Path, pintle: Option<&Path>, boards: &[Board]) -> Result<()> {
    let pintle = if let Some(file) = pintle {
        file.to_owned()
    } else {
        let built = static_build::build(workspace, Arch::Arm64, "release")?;
        crate::build::check_size(&built)?;
        built
    };
    let elf = static_build::inspect(&pintle)?;
    ensure!(
        elf.arch == Arch::Arm64 && elf.is_static,
        "invalid binary {}: expected a static one for arm64",
        pintle.display()
    );
    setup::require(&super::NEEDS)?;
    let dir = target_dir(workspace).join("vm/arm64");
    fs::create_dir_all(&dir)?;
    let debs = target_dir(workspace).join("debs/arm64");
    let images = images::for_arm64(workspace)?;
    let all = Board::value_variants().iter();
    for &board in all.filter(|it| boards.is_empty() || boards.contains(it)) {
        let (name, cpu, flavour, parameters) = match board {
            Board::Debian => ("debian", "neoverse-n1", "cloud-arm64", "page=4 btf=yes"),
            Board::Pi4 => (
                "pi4",
                "cortex-a72",
                "6.12-cloud-arm64",
                "page=4 btf=no psi=0 cgroup_disable=memory",
            ),
            Board::Pi5 => (
                "pi5",
                "cortex-a76",
                "6.12-arm64-16k",
                "page=16 btf=no psi=0",
            ),
        };
        let (mut image, modules) = kernel::unpack(&dir.join(name), Arch::Arm64, &debs, flavour)?;
        let work = tempfile::tempdir_in(&dir)?;
        if board != Board::Debian {
            let hidden = hide_btf(fs::read(&image)?)?;
            image = work.path().join("Image");
            fs::write(&image, hidden)?;
        }
        let root = work.path().join("root");
        for package in PACKAGES {
            setup::unpack(&setup::download_for(Arch::Arm64, &debs, package)?, &root)?;
        }
        fs::rename(root.join("bin/ip"), root.join("usr/bin/ip"))?;
        fs::copy(&pintle, root.join("usr/bin/pintle"))?;
        images::link_applets(&root, &images::host_busybox(workspace)?)?;
        let initrd = super::pack(workspace, &root, &images, &modules, Checks::Default)?;
        let mut machine =
            qemu::arm64(workspace, cpu, &image, &format!("suite=arm64 {parameters}"))?;
        let log = dir.with_file_name(format!("console-arm64-{name}.log"));
        console::run(machine.arg("-initrd").arg(initrd), &log)?;
    }
    Ok(())
}

/// All of Debian's kernels have BTF, and the verifier uses it even if the guest hides /sys/kernel/btf. With these names
/// misspelt it recognises no program's context type, as on a kernel without.
fn hide_btf(mut image: Vec<u8>) -> Result<Vec<u8>> {
    let names = [
        "__sk_buff",
        "xdp_md",
        "bpf_sock",
        "bpf_sock_addr",
        "bpf_sk_lookup",
    ];
    let mut found = names.map(|_| false);
    for string in image.split_mut(|byte| *byte == 0).filter(|it| it.len() > 5) {
        if let Some(index) = names.iter().position(|it| it.as_bytes() == string) {
            string[0] = b'Z';
            found[index] = true;
        }
    }
    ensure!(
        !found.contains(&false),
        "failed to find the BTF in the kernel image; is it compressed?"
    );
    Ok(image)
}
