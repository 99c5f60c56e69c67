#!/usr/bin/env bash
# libp2p-identify 0.48.0 (Rust): the port at which a peer sees a node is replaced by the port on which the node listens.
#
# Expected: a node that dials from its listening port learns the public address that its router has mapped that port to.
# Seen: through a forwarder that changes the port, as a router may, the peer reports the mapped port, and the candidate
# that the swarm gets has the listening port instead. The mapped one is no candidate.
# Matters: DCUtR punches holes to these candidates, so behind such a router to the wrong port. Hand it `observed_addr` of
# identify's event yourself.
. "$(dirname "$0")/lib.sh"

rust 'libp2p = { version = "=0.57.1", features = ["ed25519", "identify", "plaintext", "tcp", "tokio", "yamux"] }
libp2p-identify = "=0.48.0"
tokio = { version = "1", features = ["io-util", "macros", "rt"] }' <<'END'
use libp2p::futures::StreamExt;
use libp2p::{identify, identity::Keypair, multiaddr::Protocol, plaintext, swarm::SwarmEvent, yamux, Multiaddr, Swarm, SwarmBuilder};
use tokio::net::{TcpListener, TcpStream};

fn at(port: u16) -> Multiaddr { format!("/ip4/127.0.0.1/tcp/{port}").parse().unwrap() }

async fn node() -> (Swarm<identify::Behaviour>, u16) {
    let plain = |key: &Keypair| Ok::<_, std::io::Error>(plaintext::Config::new(key));
    let mut swarm = SwarmBuilder::with_new_identity().with_tokio().with_tcp(Default::default(), plain, yamux::Config::default).unwrap()
        .with_behaviour(|key| identify::Behaviour::new(identify::Config::new("/1".into(), key.public()))).unwrap().build();
    swarm.listen_on(at(0)).unwrap();
    let Some(SwarmEvent::NewListenAddr { mut address, .. }) = swarm.next().await else { panic!() };
    let Some(Protocol::Tcp(port)) = address.pop() else { panic!() };
    (swarm, port)
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let ((mut inside, own), (outside, far)) = (node().await, node().await);
    tokio::spawn(outside.count());
    let (router, mut out) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), TcpStream::connect(("127.0.0.1", far)).await.unwrap());
    let mapped = out.local_addr().unwrap().port();
    inside.dial(at(router.local_addr().unwrap().port())).unwrap();
    tokio::spawn(async move {
        let (mut stream, from) = router.accept().await.unwrap();
        assert_eq!(from.port(), own, "it dials from its listening port");
        tokio::io::copy_bidirectional(&mut stream, &mut out).await
    });
    let (mut observed, mut candidates) = (None, Vec::new());
    loop {
        match inside.select_next_some().await {
            SwarmEvent::Behaviour(identify::Event::Received { info, .. }) => observed = Some(info.observed_addr),
            SwarmEvent::NewExternalAddrCandidate { address } => candidates.push(address),
            SwarmEvent::ConnectionClosed { .. } | SwarmEvent::OutgoingConnectionError { .. } => break,
            _ => {}
        }
    }
    println!("listens on {own}, mapped to {mapped}; observed {observed:?}, candidates {candidates:?}");
    assert_eq!((observed, candidates), (Some(at(mapped)), vec![at(own)]));
}
END
