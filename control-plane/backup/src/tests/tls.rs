//! A bucket behind a certificate of the user's own.

use std::fs;
use std::sync::Arc;

use object_store::ObjectStore as _;
use pintle_progress::Progress;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;

use crate::config::S3Config;
use crate::storage::s3;

#[tokio::test]
async fn a_self_signed_certificate_may_be_its_own_ca_file() {
    // As `openssl req -x509` makes it.
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let own = params.self_signed(&key).unwrap();
    let other =
        params.self_signed(&rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let provider = tokio_rustls::rustls::crypto::aws_lc_rs::default_provider();
    let tls = ServerConfig::builder_with_provider(provider.into());
    let tls = tls
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth();
    let tls = tls.with_single_cert(vec![own.der().clone()], key.into());
    let acceptor = TlsAcceptor::from(Arc::new(tls.unwrap()));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let config = S3Config {
        bucket: "bucket".to_owned(),
        prefix: String::new(),
        endpoint: format!("https://{}", listener.local_addr().unwrap()),
        region: "test".to_owned(),
        credentials_file: dir.path().join("credentials"),
        ca_file: Some(dir.path().join("ca")),
    };
    let credentials = "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b";
    fs::write(&config.credentials_file, credentials).unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let Ok(socket) = acceptor.accept(socket).await else {
                continue;
            };
            let (mut socket, mut head) = (BufReader::new(socket), String::new());
            while socket.read_line(&mut head).await.unwrap() > 2 {}
            let response = "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n<ListBucketResult/>";
            socket.write_all(response.as_bytes()).await.unwrap();
            socket.shutdown().await.unwrap();
        }
    });
    let list = async |pem: String| {
        fs::write(dir.path().join("ca"), pem).unwrap();
        let client = s3::client(&config, Progress::default()).unwrap();
        client.list_with_delimiter(None).await
    };
    list(own.pem()).await.unwrap();
    let error = list(other.unwrap().pem()).await.unwrap_err();
    let cause = pintle_util::error::root_cause(&error).to_string();
    assert!(pintle_reason::UNKNOWN_AUTHORITY.is_in(&cause), "{cause}");
}
