//! A socket filter that drops the notifications of a pod's set-up in the kernel, so that they wake no monitor.

use libc::{BPF_ABS, BPF_ALU, BPF_AND, BPF_B, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET};
use socket2::SockFilter;

use super::ROUTE_PROTOCOL;
use super::raw::HEADER;

/// Offset, mask and expected value of a byte.
type Test = (usize, u8, u8);

fn equals(offset: usize, bytes: &[u8]) -> Vec<Test> {
    let bytes = (offset..).zip(bytes);
    bytes.map(|(at, byte)| (at, u8::MAX, *byte)).collect()
}

/// Drops new neighbours, Pintle's new routes to a single address, and the state of a link that has this prefix and is up.
///
/// A load beyond the end of a message would drop it too, so each pattern tests the type first. Offsets are those of
/// `struct nlmsghdr`, `ifinfomsg` and `rtmsg`.
pub(super) fn without_additions(link_prefix: &str) -> Vec<SockFilter> {
    let kind = |kind: u16| equals(4, &kind.to_ne_bytes());
    let up = (HEADER + 8..).zip(libc::IFF_UP.to_ne_bytes());
    let link = [
        kind(libc::RTM_NEWLINK),
        up.map(|(at, bits)| (at, bits, bits)).collect(),
        equals(HEADER + 18, &libc::IFLA_IFNAME.to_ne_bytes()),
        equals(HEADER + 20, link_prefix.as_bytes()),
    ];
    let route = |length: u8| {
        let protocol = equals(HEADER + 5, &[ROUTE_PROTOCOL.into()]);
        [
            kind(libc::RTM_NEWROUTE),
            equals(HEADER + 1, &[length]),
            protocol,
        ]
        .concat()
    };
    compile(&[
        link.concat(),
        route(32),
        route(128),
        kind(libc::RTM_NEWNEIGH),
    ])
}

/// Drops a message that passes all tests of any pattern.
#[expect(
    clippy::cast_possible_truncation,
    reason = "opcodes, offsets and patterns are small"
)]
fn compile(patterns: &[Vec<Test>]) -> Vec<SockFilter> {
    let instruction = |code: u32, operand: u32, skip_if_false: usize| {
        SockFilter::new(code as u16, 0, skip_if_false as u8, operand)
    };
    let mut program = Vec::new();
    for pattern in patterns {
        for (&(at, mask, value), left) in pattern.iter().zip((0..pattern.len()).rev()) {
            program.extend([
                instruction(BPF_LD | BPF_B | BPF_ABS, at as u32, 0),
                instruction(BPF_ALU | BPF_AND, mask.into(), 0),
                instruction(BPF_JMP | BPF_JEQ, value.into(), 3 * left + 1),
            ]);
        }
        program.push(instruction(BPF_RET, 0, 0));
    }
    program.push(instruction(BPF_RET, u32::MAX, 0));
    program
}
