//! Golden test vectors: signatures and hashes match those of existing nodes bit for bit, and inputs that those nodes
//! wrongly accept are rejected.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use bizra_proof::bytes::from_hex;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::identity::{
    NodeKey, PublicKey, Signature, SignaturePurpose, SignatureVerificationInput,
    verify_encoded_signature, verify_encoded_signatures,
};
use bizra_proof::json::{JsonErrorKind, parse, to_canonical_bytes};
use ed25519_dalek::{Signer, SigningKey};
use serde_json::Value;

mod jcs;

fn vectors(section: &str) -> Vec<Value> {
    let all: Value = serde_json::from_str(include_str!("vectors/pci.json")).unwrap();
    let section = all[section].as_array().unwrap().clone();
    assert!(!section.is_empty());
    section
}

fn text<'a>(vector: &'a Value, name: &str) -> &'a str {
    vector[name].as_str().unwrap()
}

fn bytes(vector: &Value, name: &str) -> Vec<u8> {
    base16ct::lower::decode_vec(text(vector, name)).unwrap()
}

fn key(vector: &Value) -> NodeKey {
    NodeKey::from_secret(&from_hex(text(vector, "secret")).unwrap())
}

#[test]
fn digests_are_those_of_existing_nodes() {
    for vector in vectors("digests") {
        let digest = domain_separated_digest(&bytes(&vector, "message"));
        assert_eq!(digest.to_hex(), text(&vector, "digest"));
    }
}

#[test]
fn identities_are_those_of_existing_nodes() {
    for vector in vectors("identities") {
        let key = key(&vector);
        let public = key.public_key();
        assert_eq!(public.to_hex(), text(&vector, "public_key"));
        assert_eq!(public.node_id().to_hex(), text(&vector, "node_id"));
        assert_eq!(public.node_id().short(), text(&vector, "node_id_str"));
        assert_eq!(
            PublicKey::from_bytes(public.as_bytes()),
            Ok(*public),
            "a derived public key is valid"
        );
    }
}

#[test]
fn signatures_are_those_of_existing_nodes() {
    for vector in vectors("signatures") {
        let message = bytes(&vector, "message");
        let key = key(&vector);
        let signed = key.sign(SignaturePurpose::Message, &message);
        assert_eq!(signed.signature.to_hex(), text(&vector, "signature"));
        let signature = Signature::from_hex(text(&vector, "signature")).unwrap();
        assert_eq!(
            key.public_key().verify(SignaturePurpose::Message, &message, &signature),
            Ok(())
        );
    }
}

/// RFC 8032, 7.1: secret, public key, message, signature.
const RFC_8032: [[&str; 4]; 4] = [
    [
        "9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60",
        "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a",
        "",
        "e5564300c360ac729086e2cc806e828a84877f1eb8e5d974d873e065224901555fb8821590a33bacc61e39701cf\
         9b46bd25bf5f0595bbe24655141438e7a100b",
    ],
    [
        "4ccd089b28ff96da9db6c346ec114e0f5b8a319f35aba624da8cf6ed4fb8a6fb",
        "3d4017c3e843895a92b70aa74d1b7ebc9c982ccf2ec4968cc0cd55f12af4660c",
        "72",
        "92a009a9f0d4cab8720e820b5f642540a2b27b5416503f8fb3762223ebdb69da085ac1e43e15996e458f3613d0f\
         11d8c387b2eaeb4302aeeb00d291612bb0c00",
    ],
    [
        "c5aa8df43f9f837bedb7442f31dcb7b166d38535076f094b85ce3a2e0b4458f7",
        "fc51cd8e6218a1a38da47ed00230f0580816ed13ba3303ac5deb911548908025",
        "af82",
        "6291d657deec24024827e69c3abe01a30ce548a284743a445e3680d7db5ac3ac18ff9b538d16f290ae67f760984\
         dc6594a7c15e9716ed28dc027beceea1ec40a",
    ],
    [
        "833fe62409237b9d62ec77587520911e9a759cec1d19755b7da901b96dca3d42",
        "ec172b93ad5e563bf4932c70e1245034c35467ef2efd4d64ebf819683467e2bf",
        "ddaf35a193617abacc417349ae20413112e6fa4e89a97ea20a9eeee64b55d39a2192992a274fc1a836ba3c23a3f\
         eebbd454d4423643ce80e2a9ac94fa54ca49f",
        "dc2a4459e7369633a52b1bf277839a00201009a3efbf3ecb69bea2186c26b58909351fc9ac90b3ecfdfbc7c6643\
         1e0303dca179c138ac17ad9bef1177331a704",
    ],
];

#[test]
fn signatures_follow_rfc_8032_over_domain_separated_bytes() {
    for [secret, public_key, message, signature] in RFC_8032 {
        let secret = from_hex(secret).unwrap();
        let reference_key = SigningKey::from_bytes(&secret);
        let message = base16ct::lower::decode_vec(message).unwrap();
        assert_eq!(
            base16ct::lower::encode_string(&reference_key.sign(&message).to_bytes()),
            signature
        );

        let key = NodeKey::from_secret(&secret);
        assert_eq!(key.public_key().to_hex(), public_key);
        let digest = domain_separated_digest(&message).to_hex();
        let tagged = [b"bizra-pci-env-v2:", &message[..]].concat();
        let raw = [b"bizra-message-v1:", &message[..]].concat();
        for (purpose, bytes) in [
            (SignaturePurpose::Message, digest.as_bytes()),
            (SignaturePurpose::RawMessage, &raw),
            (SignaturePurpose::Envelope, &tagged),
        ] {
            let signed = key.sign(purpose, &message);
            assert_eq!(signed.signature.0, reference_key.sign(bytes).to_bytes());
        }
    }
}

#[test]
fn formerly_accepted_bad_signatures_are_rejected_singly_and_in_a_batch() {
    let vectors = vectors("claims");
    let claims: Vec<SignatureVerificationInput> = vectors
        .iter()
        .map(|vector| SignatureVerificationInput {
            message: bytes(vector, "message").into(),
            signature: text(vector, "signature").to_owned(),
            public_key: text(vector, "public_key").to_owned(),
        })
        .collect();
    let batch = verify_encoded_signatures(&claims);
    for ((vector, claim), in_batch) in vectors.iter().zip(&claims).zip(batch) {
        let single = verify_encoded_signature(claim);
        let expected = vector["valid"].as_bool().unwrap();
        assert_eq!(single.is_ok(), expected, "{}: {single:?}", text(vector, "case"));
        assert_eq!(single, in_batch);
    }
}

#[test]
fn canonical_json_is_that_of_the_standard() {
    for vector in vectors("canonical") {
        let case = text(&vector, "case");
        let parsed = parse(text(&vector, "json_utf8").as_bytes());
        if vector["refused"] == true {
            // In canonical form these are integers that a double cannot represent exactly.
            assert_eq!(parsed.unwrap_err().problem, JsonErrorKind::UnsafeInteger, "{case}");
            continue;
        }
        let value = parsed.unwrap();
        let bytes = to_canonical_bytes(&value).unwrap();
        assert_eq!(bytes, text(&vector, "canonical_utf8").as_bytes(), "{case}");
        assert_eq!(domain_separated_digest(&bytes).to_hex(), text(&vector, "digest"), "{case}");
    }
}

/// The twelve published edge cases. Strict verification alone accepts one of them, which is why a
/// key is checked when it is admitted.
#[test]
fn every_published_edge_case_is_refused() {
    let all: Value = serde_json::from_str(include_str!("vectors/ed25519_edge_cases.json")).unwrap();
    let cases = all["cases"].as_array().unwrap();
    let results: Vec<(bool, bool)> = cases
        .iter()
        .map(|case| {
            let key = from_hex::<32>(text(case, "pub_key")).unwrap();
            let signature = from_hex::<64>(text(case, "signature")).unwrap();
            let is_admitted = PublicKey::from_bytes(&key).is_ok();
            let is_strict = ed25519_dalek::VerifyingKey::from_bytes(&key).is_ok_and(|key| {
                let signature = ed25519_dalek::Signature::from_bytes(&signature);
                key.verify_strict(&bytes(case, "message"), &signature).is_ok()
            });
            let claim = SignatureVerificationInput {
                message: bytes(case, "message").into(),
                signature: text(case, "signature").to_owned(),
                public_key: text(case, "pub_key").to_owned(),
            };
            assert!(verify_encoded_signature(&claim).is_err());
            (is_admitted, is_strict)
        })
        .collect();
    // Whether the key is admitted, and whether strict verification alone accepts the signature.
    let mut expected = [(false, false); 12];
    // Key and nonce have torsion components and the equation holds: the key is rejected.
    expected[3] = (false, true);
    // A valid key, with S not below the group order: the signature is rejected.
    expected[6] = (true, false);
    expected[7] = (true, false);
    assert_eq!(results, expected);
    assert!(results.iter().all(|(is_admitted, is_strict)| !(*is_admitted && *is_strict)));
}

/// Collects every string literal that is a domain-separation tag.
fn tags() -> BTreeSet<String> {
    let mut tags = BTreeSet::new();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut dirs = vec![root.join("src"), root.join("crates")];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
                continue;
            }
            if path.extension().is_none_or(|extension| extension != "rs") {
                continue;
            }
            let source = fs::read_to_string(&path).unwrap();
            let literals = source.split("b\"bizra-").skip(1);
            tags.extend(literals.map(|rest| format!("bizra-{}", rest.split('"').next().unwrap())));
        }
    }
    tags
}

#[test]
fn no_domain_tag_is_a_prefix_of_another() {
    let tags = tags();
    for known in ["bizra-pci-v1:", "bizra-pci-env-v2:"] {
        assert!(tags.contains(known), "{known} is not among {tags:?}");
    }
    for tag in &tags {
        // A tag ends where the message begins, and no `identity.sign` message, which is hex, can start like a tag. The
        // log's tag is the start of a signed note, whose remainder is the message.
        assert!(tag.ends_with([':', '/']) && tag.matches([':', '/']).count() == 1, "{tag:?}");
        assert!(!tag.bytes().all(|byte| byte.is_ascii_hexdigit()), "{tag:?}");
        for other in tags.iter().filter(|other| *other != tag) {
            assert!(!other.starts_with(tag.as_str()), "{tag:?} is a prefix of {other:?}");
        }
    }
}
