//! Asks the kernel's verifier whether it accepts the programs. Nothing is attached, and the maps vanish afterwards.

use std::borrow::Cow;

use aya::Ebpf;
use pintle_ebpf_abi::program;

use super::{DataPathError, OBJECT, bpffs, btf, classifier, pins, sizes, verify};

/// The BPF object as this kernel needs it.
pub(super) fn object() -> Result<Cow<'static, [u8]>, DataPathError> {
    if !btf::is_absent() {
        return Ok(OBJECT.into());
    }
    let tagged = btf::with_tags(OBJECT).ok_or(DataPathError::Missing(".BTF"))?;
    Ok(tagged.into())
}

/// Loads and unloads the programs that every node needs.
pub fn probe_programs(dual_stack: bool) -> Result<(), DataPathError> {
    verify::load(
        &mut with_own_maps(&object()?, dual_stack)?,
        &verify::with_cgroup(&verify::CLASSIFIERS),
        || Ok(()),
    )
}

/// Whether the kernel has neither BTF nor the tags that replace it.
pub fn lacks_context_types() -> bool {
    btf::is_absent() && object().is_ok_and(|it| refuses_contexts(&it))
}

/// Loads one small program that passes its packet to a global function.
pub(super) fn refuses_contexts(object: &[u8]) -> bool {
    with_own_maps(object, false).is_ok_and(|mut ebpf| {
        let loaded = classifier(&mut ebpf, program::UPLINK_EGRESS);
        matches!(loaded, Err(DataPathError::LoadProgram { .. }))
    })
}

/// The loader must pin the maps, so it gets a bpffs of its own.
fn with_own_maps(object: &[u8], dual_stack: bool) -> Result<Ebpf, DataPathError> {
    let bpffs = bpffs::Private::new()?;
    let global = u32::from(dual_stack);
    let mut loader = pins::loader(&bpffs.directory())?;
    for (map, entries) in sizes::within(0, dual_stack) {
        loader.map_max_entries(map, entries);
    }
    loader.override_global(program::DUAL_STACK, &global, true);
    let loaded = loader.load(object);
    loaded.map_err(|source| DataPathError::Load(Box::new(source)))
}
