//! Streams drain before they close, however slow the reader.
//!
//! The clock is paused. Writing to a dropped in-memory connection fails, where TCP would reset.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

use super::*;
use crate::spdy::frame::{Decoder, Encoder, Frame as Spdy};

const SUCCESS: &[u8] = br#"{"status":"Success"}"#;
const CHUNK: &[u8] = &[7; 16 << 10];
const CHUNKS: usize = 16;
const PAUSE: Duration = Duration::from_secs(5);
const WANTED: Wanted = Wanted {
    stdin: true,
    stdout: true,
    stderr: false,
    tty: false,
    version: 4,
    encoding: Encoding::Binary,
};

/// A node that has sent all its output and, unless it was lost, the final status.
fn finished_node(lost: bool) -> NodeStream {
    let (to_api, frames_in) = mpsc::channel(CHUNKS + 1);
    let data = Frame::Data(StreamData {
        channel: Channel::Stdout.into(),
        data: CHUNK.into(),
    });
    let status = (!lost).then(|| Frame::Status(SUCCESS.into()));
    for frame in std::iter::repeat_n(data, CHUNKS).chain(status) {
        to_api.try_send(StreamFrame { frame: Some(frame) }).unwrap();
    }
    NodeStream {
        frames_in,
        frames_out: mpsc::channel(1).0,
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_websocket_client_gets_all_output_and_the_status() {
    for (lost, expected) in [(false, SUCCESS.into()), (true, no_result())] {
        let (client, server) = duplex(1 << 20);
        let server = tokio::spawn(over_websocket(server, finished_node(lost), WANTED));
        let mut client = WebSocketStream::from_raw_socket(client, Role::Client, None).await;
        let (mut received, mut pongs) = (0, 0);
        let status = loop {
            tokio::time::sleep(PAUSE).await;
            client.send(Message::Ping(Bytes::new())).await.unwrap();
            match client.next().await.unwrap().unwrap() {
                Message::Binary(bytes) if bytes[0] == ERROR => break bytes.slice(1..),
                Message::Binary(bytes) => received += bytes.len() - 1,
                other => pongs += usize::from(other.is_pong()),
            }
        };
        assert_eq!((received, status), (CHUNKS * CHUNK.len(), expected));
        assert_eq!(pongs, received / PONG_BYTES);
        drop(client);
        tokio::time::timeout(PAUSE, server).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_spdy_client_gets_all_output_and_the_status() {
    for (lost, expected) in [(false, SUCCESS.into()), (true, no_result())] {
        let (mut client, server) = duplex(1 << 20);
        let server = tokio::spawn(over_spdy(server, finished_node(lost), WANTED));
        let (mut encoder, mut decoder) = (Encoder::new(), Decoder::new());
        for (id, kind) in [(1, "error"), (3, "stdin"), (5, "stdout")] {
            let headers = vec![("streamtype".to_owned(), kind.to_owned())];
            let open = encoder.encode(&Spdy::SynStream {
                id,
                fin: false,
                headers,
            });
            client.write_all(&open).await.unwrap();
        }
        let mut buffer = CHUNK.to_vec();
        while let read @ 1.. = client.read(&mut buffer).await.unwrap() {
            decoder.push(&buffer[..read]);
            tokio::time::sleep(PAUSE).await;
            let ping = encoder.encode(&Spdy::Ping { id: 1 });
            client.write_all(&ping).await.unwrap();
        }
        let (mut received, mut status) = (0, Vec::new());
        while let Some(frame) = decoder.next().unwrap() {
            match frame {
                Spdy::Data { id: 1, data, .. } => status.extend(data),
                Spdy::Data { data, .. } if !data.is_empty() => {
                    assert_eq!(status, b" ", "a cut here must not read as success");
                    received += data.len();
                }
                _ => {}
            }
        }
        assert_eq!(received, CHUNKS * CHUNK.len());
        assert_eq!(status.trim_ascii(), &expected[..]);
        drop(client);
        tokio::time::timeout(PAUSE, server).await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn stdin_reaches_a_slow_process_after_the_client_has_closed() {
    let (client, server) = duplex(1 << 20);
    let (to_api, frames_in) = mpsc::channel(1);
    let (frames_out, mut from_api) = mpsc::channel(1);
    let node = NodeStream {
        frames_in,
        frames_out,
    };
    let server = tokio::spawn(over_websocket(server, node, WANTED));
    let mut client = WebSocketStream::from_raw_socket(client, Role::Client, None).await;
    client
        .send(Encoding::Binary.encode(STDIN, CHUNK))
        .await
        .unwrap();
    client.close(None).await.unwrap();
    for expected in [stdin(CHUNK.into()), Frame::Close(Channel::Stdin.into())] {
        tokio::time::sleep(PAUSE).await;
        assert!(!to_api.is_closed(), "the node's stream was cancelled");
        assert_eq!(from_api.recv().await.unwrap().frame, Some(expected));
    }
    drop((client, to_api));
    tokio::time::timeout(PAUSE, server).await.unwrap().unwrap();
}
