//! The speaker against scripted routers on loopback.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

use super::*;
use crate::peer::{Password, State};
use crate::session::tests::{CEASE, END_V6, KEEPALIVE, OPEN, routes, wire};
use crate::{fuzzing, sys};

const TIMEOUT: Duration = Duration::from_secs(30);

struct Router {
    listener: TcpListener,
    peer: Peer,
}

impl Router {
    fn new() -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(4096).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let mut peer = fuzzing::peer();
        peer.config.address = socket.local_addr().unwrap();
        peer.config.hold_time = 90;
        Self {
            listener: socket.listen(1).unwrap(),
            peer,
        }
    }

    fn name(&self) -> String {
        self.peer.config.address.to_string()
    }

    async fn accept(&self) -> TcpStream {
        timeout(TIMEOUT, self.listener.accept())
            .await
            .unwrap()
            .unwrap()
            .0
    }

    async fn establish(&self) -> TcpStream {
        let mut stream = self.accept().await;
        stream.write_all(&wire(&[OPEN, KEEPALIVE])).await.unwrap();
        read_until(&mut stream, END_V6).await;
        stream
    }

    async fn wait(&self, speaker: &Speaker, holds: impl Fn(&Status) -> bool) {
        let mut statuses = speaker.status();
        let waiting = statuses.wait_for(|all| holds(&all[&self.name()]));
        let is_met = timeout(TIMEOUT, waiting).await.is_ok();
        assert!(is_met, "{:?}", *statuses.borrow());
    }

    async fn wait_error(&self, speaker: &Speaker, text: &str) {
        self.wait(speaker, |it| {
            it.error.as_ref().is_some_and(|it| it.contains(text))
        })
        .await;
    }
}

fn peers(routers: &[&Router]) -> BTreeMap<String, Peer> {
    routers
        .iter()
        .map(|it| (it.name(), it.peer.clone()))
        .collect()
}

fn start(routers: &[&Router]) -> Speaker {
    let mut speaker = Speaker::default();
    speaker.apply(peers(routers));
    speaker
}

async fn read_until(stream: &mut TcpStream, message: &str) {
    let (mut bytes, end) = (Vec::new(), wire(&[message]));
    while !bytes.ends_with(&end) {
        bytes.push(timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap());
    }
}

#[tokio::test]
async fn a_new_hold_time_and_a_drop_close_without_a_notification() {
    let mut router = Router::new();
    let mut speaker = start(&[&router]);
    let first = router.establish().await;
    router.peer.config.hold_time += 1;
    speaker.apply(peers(&[&router]));
    let second = router.establish().await;
    router.wait(&speaker, |it| it.established_total == 2).await;
    drop(speaker);
    for mut stream in [first, second] {
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
    }
}

#[tokio::test]
async fn only_the_first_open_after_a_reboot_lacks_the_forwarding_bit() {
    // With the R bit in the first byte, and the F bit in the last of each family.
    let open = |flags| {
        format!(
            "01 04 fc01 005a 7f000001 22 0220 010400010001 010400020001 0200 400a {flags} 41040000fc01"
        )
    };
    for (has_forwarded, first) in [
        (false, "8078 00010100 00020100"),
        (true, "8078 00010180 00020180"),
    ] {
        let mut router = Router::new();
        router.peer.config.router_id = [127, 0, 0, 1].into();
        let mut speaker = Speaker::new(has_forwarded);
        speaker.apply(peers(&[&router]));
        for (total, flags) in [(1, first), (2, "0078 00010180 00020180")] {
            let mut stream = router.accept().await;
            read_until(&mut stream, &open(flags)).await;
            stream.write_all(&wire(&[OPEN, KEEPALIVE])).await.unwrap();
            router
                .wait(&speaker, |it| it.established_total == total)
                .await;
        }
    }
}

#[tokio::test]
async fn a_removal_a_new_as_and_a_shutdown_send_cease() {
    let (removed, mut kept) = (Router::new(), Router::new());
    let mut speaker = start(&[&removed, &kept]);
    let streams = [removed.establish().await, kept.establish().await];
    kept.peer.config.local_asn += 1;
    speaker.apply(peers(&[&kept]));
    for mut stream in streams {
        read_until(&mut stream, CEASE).await;
    }
    let mut stream = kept.establish().await;
    assert_eq!(speaker.status().borrow().len(), 1);
    // The router does not close its side.
    speaker.shutdown().await;
    read_until(&mut stream, CEASE).await;
}

#[tokio::test]
async fn a_bad_router_loses_only_its_own_session_and_is_retried() {
    let (bad, good) = (Router::new(), Router::new());
    let speaker = start(&[&bad, &good]);
    let _good = good.establish().await;
    drop(bad.accept().await);
    bad.wait_error(&speaker, "has a neighbor 127.0.0.1").await;
    let (mut stream, flood) = (bad.establish().await, wire(&[KEEPALIVE]).repeat(1000));
    while stream.write_all(&flood).await.is_ok() {}
    bad.wait_error(&speaker, "too many messages").await;
    good.wait(&speaker, |it| {
        it.state == State::Established && it.established_total == 1
    })
    .await;
}

#[tokio::test]
async fn a_router_that_sends_but_never_reads_loses_its_session() {
    let mut router = Router::new();
    (router.peer.config.hold_time, router.peer.routes) = (3, routes(0..4000, 0));
    let speaker = start(&[&router]);
    let mut stream = router.accept().await;
    stream.write_all(&wire(&[OPEN])).await.unwrap();
    tokio::spawn(async move {
        while stream.write_all(&wire(&[KEEPALIVE])).await.is_ok() {
            sleep(Duration::from_millis(200)).await;
        }
    });
    router.wait_error(&speaker, "accepted no data").await;
}

#[tokio::test]
async fn a_password_signs_the_session() {
    assert!(Password::new(Vec::new()).is_err() && Password::new(vec![1; 81]).is_err());
    let (mut router, password) = (Router::new(), Password::new(vec![1; 80]).unwrap());
    sys::set_md5_key(&router.listener, router.peer.config.address, &password).unwrap();
    let mut speaker = start(&[&router]);
    assert!(
        timeout(Duration::from_millis(200), router.accept())
            .await
            .is_err()
    );
    router.peer.config.password = Some(password);
    speaker.apply(peers(&[&router]));
    router.establish().await;
}
