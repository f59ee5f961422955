//! The load of a node that forwards NodePort traffic to another node. It runs on the switch between them.
//!
//! An XDP program turns each frame that the node has forwarded into a new request and sends it back, so frames
//! circulate on one core and no client's or server's stack is measured. The node receives them as from a NIC: by NAPI,
//! without a socket buffer.

use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::net::if_::if_nametoindex;
use pintle_lab::attach_xdp;

use super::load::{QUERY, checkpoint};
use super::objects::FORWARDED_NODE_PORT;
use super::site::{GATEWAY, NEAR_IP, NEAR_MAC};

/// The switch's port to the node.
const PORT: &str = "near";
/// The high byte of the source ports. The low one is random, which makes 256 flows.
const FLOWS: u8 = 0x40;
/// Ethernet's minimum, without the frame check sequence.
const LENGTH: u8 = 60;
const DESTINATION: i16 = 30;
const SOURCE_PORT: i16 = 34;
/// NAPI's budget.
const IN_FLIGHT: u64 = 64;
const TRIAL: Duration = Duration::from_millis(100);

// BPF's opcodes, helpers and verdicts.
const LOAD_WORD: u8 = 0x61;
const STORE_CONSTANT: u8 = 0x62;
const STORE_BYTE: u8 = 0x73;
const SET: u8 = 0xb7;
const COPY: u8 = 0xbf;
const ADD: u8 = 0x07;
const SKIP_IF_AT_MOST: u8 = 0xbd;
const SKIP_IF_EQUAL: u8 = 0x16;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;
const GET_PRANDOM_U32: i32 = 7;
const REDIRECT: i32 = 23;
const XDP_PASS: i32 = 2;

/// Prints the number of frames that the node forwards to this backend.
pub(super) fn forward(backend: Ipv4Addr) -> Result<()> {
    let target = SocketAddrV4::new(NEAR_IP, FORWARDED_NODE_PORT);
    // Until conntrack has seen a reply, a flow's packets pass kube-proxy's rules for new connections.
    for low in 0..=u8::MAX {
        let socket = UdpSocket::bind((GATEWAY, u16::from_be_bytes([FLOWS, low])))?;
        socket.set_read_timeout(Some(Duration::from_secs(2)))?;
        socket.send_to(&QUERY, target)?;
        socket
            .recv(&mut [0; 8])
            .context("the backend does not reply")?;
    }
    let port = if_nametoindex(PORT)?;
    let link = attach_xdp(&reflector(backend, port.try_into()?), port)?;
    // That changes the features of the node's link, to which its agent reacts.
    sleep(Duration::from_millis(50));
    let socket = UdpSocket::bind((GATEWAY, u16::from_be_bytes([FLOWS, 0])))?;
    let before = received()?;
    checkpoint()?;
    for _ in 0..IN_FLIGHT {
        socket.send_to(&[0; LENGTH as usize - 42], target)?;
    }
    sleep(TRIAL);
    drop(link);
    checkpoint()?;
    let count = received()? - before;
    ensure!(
        count > 10 * IN_FLIGHT,
        "the node forwarded only {count} frames"
    );
    println!("{count}");
    Ok(())
}

/// It has no UDP checksum, which conntrack would verify in software where a NIC does so in hardware.
fn frame() -> Vec<u8> {
    let mut ip = [
        [0x45, 0, 0, LENGTH - 14],
        [0; 4],
        [64, 17, 0, 0],
        GATEWAY.octets(),
        NEAR_IP.octets(),
    ]
    .concat();
    let sum = ip.as_chunks().0.iter().fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    });
    ip[10..12].copy_from_slice(&(!sum).to_be_bytes());
    let udp = [
        [FLOWS, 0],
        FORWARDED_NODE_PORT.to_be_bytes(),
        [0, LENGTH - 34],
    ]
    .concat();
    let mut frame = [&NEAR_MAC[..], &[2, 0, 0, 0, 0, 0xfe], &[8, 0], &ip, &udp].concat();
    frame.resize(LENGTH.into(), 0);
    frame
}

/// Passes all frames but those for the backend. Register 6 holds the frame's address.
fn reflector(backend: Ipv4Addr, port: i32) -> Vec<[u8; 8]> {
    let exit = instruction(EXIT, 0, 0, 0, 0);
    let mut code = vec![
        instruction(SET, 0, 0, 0, XDP_PASS),
        instruction(LOAD_WORD, 6, 1, 0, 0),
        instruction(LOAD_WORD, 2, 1, 4, 0),
        instruction(COPY, 1, 6, 0, 0),
        instruction(ADD, 1, 0, 0, LENGTH.into()),
        instruction(SKIP_IF_AT_MOST, 1, 2, 1, 0),
        exit,
        instruction(LOAD_WORD, 1, 6, DESTINATION, 0),
        instruction(SKIP_IF_EQUAL, 1, 0, 1, i32::from_le_bytes(backend.octets())),
        exit,
    ];
    for (at, word) in (0..).step_by(4).zip(frame().as_chunks().0) {
        code.push(instruction(
            STORE_CONSTANT,
            6,
            0,
            at,
            i32::from_le_bytes(*word),
        ));
    }
    code.extend([
        instruction(CALL, 0, 0, 0, GET_PRANDOM_U32),
        instruction(STORE_BYTE, 6, 0, SOURCE_PORT + 1, 0),
        instruction(SET, 1, 0, 0, port),
        instruction(SET, 2, 0, 0, 0),
        instruction(CALL, 0, 0, 0, REDIRECT),
        exit,
    ]);
    code
}

/// `struct bpf_insn` of a little-endian machine.
fn instruction(opcode: u8, destination: u8, source: u8, offset: i16, constant: i32) -> [u8; 8] {
    let mut bytes = [opcode, (source << 4) | destination, 0, 0, 0, 0, 0, 0];
    bytes[2..4].copy_from_slice(&offset.to_le_bytes());
    bytes[4..].copy_from_slice(&constant.to_le_bytes());
    bytes
}

/// The frames that the switch has received from the node.
fn received() -> Result<u64> {
    let links = std::fs::read_to_string("/proc/net/dev")?;
    let counters = links.split_once(&format!("{PORT}:"));
    let packets = counters.and_then(|(_, it)| it.split_whitespace().nth(1)?.parse().ok());
    packets.context("invalid /proc/net/dev: expected the counters of the node's port")
}
