//! The decisions of one end of a path.

use std::net::Ipv4Addr;

use super::*;
use crate::cidr::Address as _;

const DIRECT: Option<Reply> = Some(Reply::Echo(Transport::Direct));
const VXLAN: Option<Reply> = Some(Reply::Echo(Transport::Vxlan));

pub(in crate::network::paths) fn path(number: u8) -> Path {
    Path {
        node: format!("n{number}"),
        address: Ipv4Addr::new(192, 0, 2, number),
        own_pods: "10.244.0.0/24".parse().unwrap(),
        pods: Ipv4Addr::new(10, 244, number, 0).net(24).into(),
        transport: Transport::Direct,
        is_on_link: true,
        link_mtu: 1_500,
        overlay: None,
        choice: Choice::default(),
    }
}

fn state(mode: Mode) -> State {
    let choice = Choice { mode, mtu: None };
    State::new(Path { choice, ..path(1) }, Instant::now())
}

fn found(pods: Option<Reply>, direct_works: bool, vxlan_works: bool) -> Measurement {
    Measurement {
        node: DIRECT,
        pods,
        direct_works,
        vxlan_works,
        mtu: None,
    }
}

fn repeat(state: &mut State, times: u32, found: Measurement) {
    for _ in 0..times {
        state.measured(found, state.due + Duration::from_secs(2));
    }
}

#[test]
fn traffic_moves_only_to_a_transport_that_works() {
    use Mode::{Default, Fallback, Trial};
    for (before, found, after) in [
        (Default, found(DIRECT, false, false), Default),
        (Default, found(None, false, false), Trial),
        (Default, found(VXLAN, false, false), Trial),
        (Default, found(Some(Reply::Tcp), false, false), Default),
        (Default, Measurement::default(), Default),
        (Trial, found(None, false, false), Trial),
        (Trial, found(None, true, true), Trial),
        (Trial, found(None, false, true), Fallback),
        (Trial, found(VXLAN, false, true), Fallback),
        (Trial, found(VXLAN, true, true), Trial),
        (Trial, found(DIRECT, false, true), Default),
        (Trial, Measurement::default(), Default),
        (Fallback, Measurement::default(), Fallback),
        (Fallback, found(VXLAN, true, true), Fallback),
        (Fallback, found(DIRECT, false, true), Fallback),
        (Fallback, found(DIRECT, true, true), Trial),
        (Fallback, found(None, true, false), Trial),
    ] {
        let mut state = state(before);
        state.signalled(Signal::Failing, state.due);
        repeat(&mut state, 1, found);
        assert_eq!(state.choice.mode, after, "{before:?}, {found:?}");
    }
}

#[test]
fn a_peer_without_an_agent_is_reported_and_opens_no_vxlan_port() {
    let mut state = state(Mode::Default);
    repeat(&mut state, 2, found(None, false, false));
    assert_eq!((state.is_up, &state.problem), (None, &None));
    repeat(&mut state, 5, found(None, false, false));
    assert_eq!(
        (state.is_up, state.choice.mode),
        (Some(false), Mode::Default)
    );
    assert!(
        state
            .status()
            .problem
            .unwrap()
            .contains("node n1 (10.244.1.0/24)")
    );
    repeat(&mut state, 1, found(DIRECT, false, false));
    assert_eq!((state.is_up, state.problem), (Some(true), None));
}

#[test]
fn a_signal_alone_changes_nothing() {
    for (mode, reply) in [(Mode::Default, DIRECT), (Mode::Fallback, VXLAN)] {
        for signal in [Signal::Failing, Signal::DirectWorks] {
            let mut state = state(mode);
            repeat(&mut state, 5, found(reply, false, false));
            assert_eq!(state.signalled(signal, state.due), None);
            assert_eq!(state.choice.mode, mode);
        }
    }
}

#[test]
fn both_ends_return_to_a_stable_direct_route_together() {
    let (mut state, ready) = (state(Mode::Fallback), Signal::DirectWorks);
    for direct_works in [true, true, false, true, true] {
        assert_eq!(
            state.measured(found(VXLAN, direct_works, true), state.due),
            None
        );
        assert_eq!(state.signalled(ready, state.due), None);
    }
    assert_eq!(
        state.measured(found(VXLAN, true, true), state.due),
        Some(ready)
    );
    assert_eq!(state.choice.mode, Mode::Fallback);
    assert_eq!(state.signalled(ready, state.due), Some(ready));
    assert_eq!(state.choice.mode, Mode::Trial);
    assert_eq!(state.signalled(ready, state.due), None);
}

#[test]
fn a_measured_mtu_lasts_until_a_larger_packet_passes() {
    let mut state = state(Mode::Default);
    for (mtu, chosen) in [
        (Some(1_400), Some(1_400)),
        (None, Some(1_400)),
        (Some(1_500), None),
    ] {
        repeat(
            &mut state,
            1,
            Measurement {
                mtu,
                ..found(DIRECT, false, false)
            },
        );
        assert_eq!(
            (state.choice.mtu, state.problem.is_some()),
            (chosen, chosen.is_some())
        );
    }
}
