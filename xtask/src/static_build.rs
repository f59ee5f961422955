//! The statically linked binary, for this machine's architecture or the other one.

mod toolchain;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use object::read::elf::{ElfFile64, ProgramHeader};
use object::{Architecture, Endianness, Object, ObjectSection};

use crate::command::{output, run};
use crate::{build_ebpf, setup, target_dir};

/// Only the last crate gets these, so a native x86-64 build shares all others with the dynamic one. A static PIE would
/// conflict with the `-no-pie` of the build script.
const RUSTC_FLAGS: [&str; 3] = [
    "-Ctarget-feature=+crt-static",
    "-Crelocation-model=static",
    "-Cstrip=symbols",
];

/// On arm64, static glibc reaches only 32 KiB from the start of the GOT's first page. LLD truncates larger offsets without
/// an error, and the program crashes. So there all crates are compiled without PIC, and need no entries.
const MAX_ARM64_GOT_BYTES: u64 = 28 << 10;

/// An architecture that Pintle runs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Arch {
    Amd64,
    Arm64,
}

impl Arch {
    pub(crate) const HOST: Self = if cfg!(target_arch = "aarch64") {
        Self::Arm64
    } else {
        Self::Amd64
    };

    /// Its name in Debian and in Kubernetes.
    pub(crate) fn debian(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Its name in `uname`, QEMU and RPM.
    pub(crate) fn gnu(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// Rust's target.
    pub(crate) fn triple(self) -> String {
        format!("{}-unknown-linux-gnu", self.gnu())
    }
}

/// What a program's headers say.
#[derive(Clone, Copy)]
pub(crate) struct Elf {
    pub(crate) arch: Arch,
    pub(crate) is_static: bool,
}

pub(crate) fn inspect(program: &Path) -> Result<Elf> {
    let name = program.display();
    let bytes = fs::read(program).with_context(|| format!("failed to read {name}"))?;
    let file = ElfFile64::<Endianness>::parse(bytes.as_slice())
        .ok()
        .with_context(|| format!("invalid binary {name}: expected a complete 64-bit ELF file"))?;
    let arch = match file.architecture() {
        Architecture::X86_64 => Arch::Amd64,
        Architecture::Aarch64 => Arch::Arm64,
        other => bail!("invalid binary {name}: expected x86-64 or arm64, found {other:?}"),
    };
    let mut segments = file.elf_program_headers().iter();
    let is_static = segments.all(|it| it.p_type(file.endian()) != object::elf::PT_INTERP);
    let got = file.section_by_name(".got").map_or(0, |it| it.size());
    ensure!(
        !is_static || arch != Arch::Arm64 || got <= MAX_ARM64_GOT_BYTES,
        "invalid binary {name}: its GOT of {got} bytes is too large for static glibc; compile all crates with -Crelocation-model=static"
    );
    Ok(Elf { arch, is_static })
}

/// Builds `target/static/ARCH-PROFILE/pintle` and returns its path. A native x86-64 build also replaces
/// `target/PROFILE/pintle`, until the next `cargo build`.
pub(crate) fn build(workspace: &Path, arch: Arch, profile: &str) -> Result<PathBuf> {
    build_ebpf::refresh(workspace)?;
    check_glibc(&output(Command::new("getconf").arg("GNU_LIBC_VERSION"))?)?;
    run(cargo(workspace, arch)?
        .args(["rustc", "--package", "pintle", "--bin", "pintle"])
        .args(["--profile", profile, "--"])
        .args(RUSTC_FLAGS))?;

    let mut built = target_dir(workspace);
    if arch != Arch::HOST || arch == Arch::Arm64 {
        built.push(arch.triple());
    }
    built.extend([if profile == "dev" { "debug" } else { profile }, "pintle"]);
    let dir = target_dir(workspace).join(format!("static/{}-{profile}", arch.debian()));
    fs::create_dir_all(&dir)?;
    let (partial, binary) = (dir.join("pintle.partial"), dir.join("pintle"));
    fs::copy(&built, &partial).with_context(|| format!("failed to copy {}", built.display()))?;
    ensure!(
        inspect(&partial)?.is_static,
        "failed to link {} statically",
        built.display()
    );
    fs::rename(partial, &binary)?;
    Ok(binary)
}

/// Installs what [`build`] needs for `arch`.
pub(crate) fn prepare(workspace: &Path, arch: Arch) -> Result<()> {
    cargo(workspace, arch).map(drop)
}

/// Cargo, set up to compile for `arch`.
fn cargo(workspace: &Path, arch: Arch) -> Result<Command> {
    setup::require(&setup::BUILD_NEEDS)?;
    let mut cargo = Command::new("cargo");
    cargo.current_dir(workspace);
    if arch != Arch::HOST {
        toolchain::configure(workspace, arch, &mut cargo)?;
    }
    if arch == Arch::Arm64 {
        // An explicit target keeps the flag from procedural macros.
        cargo.env("CARGO_BUILD_TARGET", arch.triple()).env(
            "CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUSTFLAGS",
            "-Crelocation-model=static",
        );
        cargo.env(
            "RUSTC_WRAPPER",
            workspace.join("xtask/src/static_build/rustc-wrapper.sh"),
        );
    }
    Ok(cargo)
}

/// The version of the glibc that [`build`] links for `arch`, from its headers.
pub(crate) fn glibc_version(workspace: &Path, arch: Arch) -> Option<String> {
    let header = if arch == Arch::HOST {
        PathBuf::from("/usr/include/features.h")
    } else {
        let header = format!("usr/{}-linux-gnu/include/features.h", arch.gnu());
        toolchain::sysroot(workspace, arch).join(header)
    };
    let text = fs::read_to_string(header).ok()?;
    let mut macros = text.lines().filter_map(|it| it.strip_prefix("#define"));
    let minor = macros.find_map(|it| it.trim().strip_prefix("__GLIBC_MINOR__"))?;
    Some(format!("2.{}", minor.trim()))
}

/// Before 2.34, a static glibc resolves no name without shared libraries of the same version.
fn check_glibc(version: &str) -> Result<()> {
    let version = version.trim();
    let numbers = version.split([' ', '.']).filter_map(|it| it.parse().ok());
    ensure!(
        numbers.collect::<Vec<u32>>() >= vec![2, 34],
        "a static binary needs glibc 2.34 or newer; this machine has {version}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dynamic_program_is_recognised_and_a_truncated_one_refused() {
        let elf = inspect(Path::new("/bin/sh")).unwrap();
        assert_eq!((elf.arch, elf.is_static), (Arch::HOST, false));
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, &fs::read("/bin/sh").unwrap()[..8192]).unwrap();
        assert!(inspect(file.path()).is_err());
    }

    #[test]
    fn a_glibc_without_a_built_in_resolver_is_refused() {
        let versions = ["", "glibc 2.9", "glibc 2.33", "glibc 2.34\n", "glibc 3.0"];
        let accepted = versions.map(|it| check_glibc(it).is_ok());
        assert_eq!(accepted, [false, false, false, true, true]);
    }

    #[test]
    fn a_static_arm64_program_whose_got_is_out_of_reach_is_refused() {
        let error = |got: u64| {
            let dir = tempfile::tempdir().unwrap();
            fs::write(
                dir.path().join("a.s"),
                format!(".section .got\n.zero {got}\n"),
            )
            .unwrap();
            run(Command::new("as").arg("a.s").current_dir(&dir)).unwrap();
            let path = dir.path().join("a.out");
            let mut bytes = fs::read(&path).unwrap();
            // e_machine = EM_AARCH64
            bytes[18] = 183;
            fs::write(&path, bytes).unwrap();
            inspect(&path).err().map(|it| it.to_string())
        };
        assert_eq!(error(MAX_ARM64_GOT_BYTES), None);
        assert!(error(32 << 10).unwrap().contains("GOT of 32768 bytes"));
    }
}
