//! Where policies are checked there is too little stack to change a table. So the change waits until the program ends
//! with [`settle`].

use pintle_ebpf_abi::{FlowKey, POD};

use super::established::update_policy_flow;
use crate::arena::{self, Slots};
use crate::tuple::{ends, ports};

/// The [`ends`] and [`ports`] of the flows of the packet's two pods; 0 if nothing is due.
const POLICY_UPDATES: Slots<[[u64; 2]; 2]> = Slots::new(arena::POLICY_UPDATES, 1);

#[inline(always)]
fn deferred<'a>() -> Option<&'a mut [[u64; 2]; 2]> {
    // SAFETY: this CPU's value is not used elsewhere while the program runs.
    Some(unsafe { &mut *POLICY_UPDATES.get_ptr_mut(0)? })
}

#[inline(always)]
pub(super) fn defer_update(flow: &FlowKey, sender: u32) {
    if let Some(deferred) = deferred() {
        deferred[(sender & POD) as usize] = [ends(flow), ports(flow)];
    }
}

/// Makes the deferred changes, and returns the program's verdict.
#[inline(always)]
pub(crate) fn settle(verdict: i32) -> i32 {
    if deferred().is_some_and(|[[one, _], [other, _]]| *one | *other != 0) {
        make_changes();
    }
    verdict
}

/// A global function, which the verifier checks once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn make_changes() -> u32 {
    let Some(deferred) = deferred() else {
        return 0;
    };
    for [ends, ports] in deferred {
        if *ends != 0 {
            update_policy_flow(core::mem::take(ends), *ports);
        }
    }
    0
}
