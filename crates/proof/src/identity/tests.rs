use curve25519_dalek::constants::EIGHT_TORSION;
use curve25519_dalek::edwards::CompressedEdwardsY;
use curve25519_dalek::scalar::Scalar;
use proptest::prelude::*;
use sha2::Digest as _;

use super::*;

fn key() -> NodeKey {
    NodeKey::from_secret(&std::array::from_fn(|i| i as u8 + 1))
}

fn unverified(
    message: &'static [u8],
    signature: &str,
    public_key: &str,
) -> SignatureVerificationInput {
    SignatureVerificationInput {
        message: ::bytes::Bytes::from_static(message),
        signature: signature.to_owned(),
        public_key: public_key.to_owned(),
    }
}

#[test]
fn a_key_of_low_order_is_refused_in_every_encoding() {
    for point in EIGHT_TORSION {
        assert_eq!(PublicKey::from_bytes(&point.compress().0), Err(VerifyError::WeakKey));
    }
    // Non-canonical encodings of the identity and a point of order two: y + p, or a sign bit with x = 0.
    for text in [
        "0100000000000000000000000000000000000000000000000000000000000080",
        "eeffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
        "eeffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff",
        "edffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f",
        "ecffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff",
    ] {
        assert_eq!(PublicKey::from_hex(text), Err(VerifyError::WeakKey), "{text}");
    }
}

#[test]
fn a_key_with_a_torsion_part_is_refused() {
    let honest = CompressedEdwardsY(*key().public_key().as_bytes()).decompress().unwrap();
    assert!(PublicKey::from_bytes(&honest.compress().0).is_ok());
    for torsion in &EIGHT_TORSION[1..] {
        let mixed = (honest + torsion).compress().0;
        assert_eq!(PublicKey::from_bytes(&mixed), Err(VerifyError::WeakKey));
    }
}

#[test]
fn key_that_is_not_a_curve_point_is_rejected() {
    let not_a_point = (0..=255)
        .map(|byte| [byte; 32])
        .find(|bytes| CompressedEdwardsY(*bytes).decompress().is_none());
    assert_eq!(PublicKey::from_bytes(&not_a_point.unwrap()), Err(VerifyError::WeakKey));
}

#[test]
fn the_universal_forgery_is_refused() {
    let identity = format!("01{}", "00".repeat(31));
    let forged = format!("01{}", "00".repeat(63));
    assert_eq!(
        verify_encoded_signature(&unverified(b"any message at all", &forged, &identity)),
        Err(VerifyError::WeakKey)
    );
    // The same signature under an honest key.
    assert_eq!(
        verify_encoded_signature(&unverified(b"x", &forged, &key().public_key().to_hex())),
        Err(VerifyError::Mismatch)
    );
}

#[test]
fn non_canonical_signature_is_rejected() {
    // The group order, little-endian: S + order satisfies the equation as well.
    let order =
        bytes::from_hex::<32>("edd3f55c1a631258d69cf7a2def9de1400000000000000000000000000000010");
    let order = order.unwrap();
    let signed = key().sign(SignaturePurpose::Message, b"malleable");
    let mut other = signed.signature;
    let mut carry = 0;
    for (byte, add) in other.0[32..].iter_mut().zip(order) {
        carry += u16::from(*byte) + u16::from(add);
        *byte = carry as u8;
        carry >>= 8;
    }
    let public = key();
    let public = public.public_key();
    assert_eq!(public.verify(SignaturePurpose::Message, b"malleable", &signed.signature), Ok(()));
    assert_eq!(
        public.verify(SignaturePurpose::Message, b"malleable", &other),
        Err(VerifyError::Mismatch)
    );
}

/// A malicious owner of a valid key can make R' the identity. R is then of small order, which non-strict verification
/// accepts because it checks only the equation.
#[test]
fn a_signature_with_r_of_small_order_is_refused() {
    let signing = SigningKey::from_bytes(&[9; 32]);
    let public = PublicKey::from_bytes(signing.verifying_key().as_bytes()).unwrap();
    let text = domain_separated_digest(b"message").to_hex();
    let mut non_strict_accepts = 0;
    for torsion in EIGHT_TORSION {
        let r = torsion.compress().0;
        let hash = sha2::Sha512::new()
            .chain_update(r)
            .chain_update(public.as_bytes())
            .chain_update(&text)
            .finalize();
        let s = Scalar::from_bytes_mod_order_wide(&hash.into()) * signing.to_scalar();
        let mut signature = Signature([0; 64]);
        signature.0[..32].copy_from_slice(&r);
        signature.0[32..].copy_from_slice(s.as_bytes());
        assert_eq!(
            public.verify(SignaturePurpose::Message, b"message", &signature),
            Err(VerifyError::Mismatch)
        );
        let signature = ed25519_dalek::Signature::from_bytes(&signature.0);
        #[expect(clippy::disallowed_methods, reason = "shows what it accepts")]
        let accepted = public.0.verify(text.as_bytes(), &signature).is_ok();
        non_strict_accepts += u32::from(accepted);
        assert!(public.0.verify_strict(text.as_bytes(), &signature).is_err());
    }
    assert_eq!(non_strict_accepts, 1);
}

#[test]
fn key_cache_distinguishes_colliding_keys() {
    let honest = *key().public_key().as_bytes();
    let colliding = (1_u32..).map(|number| {
        let mut other = honest;
        other[2..6].copy_from_slice(&number.to_le_bytes());
        other
    });
    // Among keys with the same prefix, some are not curve points and others have a torsion component.
    for other in colliding.take(200) {
        assert_eq!(PublicKey::from_bytes(&honest).unwrap().as_bytes(), &honest);
        let result = PublicKey::from_bytes(&other);
        assert_eq!(result, PublicKey::decode_and_validate_point(&other));
        assert_eq!(PublicKey::from_bytes(&other), result);
        assert!(result.is_err() || result.unwrap().as_bytes() == &other);
    }
}

#[test]
fn message_and_envelope_signatures_are_not_interchangeable() {
    let key = key();
    let header = br#"{"audience":null}"#;
    let tagged = [ENVELOPE_TAG, header].concat();
    for message in [&tagged[..], header] {
        for purpose in [SignaturePurpose::Message, SignaturePurpose::RawMessage] {
            let signed = key.sign(purpose, message);
            assert_eq!(
                key.public_key().verify(SignaturePurpose::Envelope, header, &signed.signature),
                Err(VerifyError::Mismatch)
            );
        }
    }
    let sealed = key.sign(SignaturePurpose::Envelope, header);
    for message in [&tagged[..], header] {
        assert_eq!(
            key.public_key().verify_prehashed_or_raw_message(message, &sealed.signature),
            Err(VerifyError::Mismatch)
        );
    }
    assert!(ENVELOPE_TAG.iter().any(|byte| !byte.is_ascii_hexdigit()));
}

#[test]
fn domain_tags_are_prefix_free() {
    let purposes = [
        SignaturePurpose::Message,
        SignaturePurpose::RawMessage,
        SignaturePurpose::Envelope,
        SignaturePurpose::Approval,
        SignaturePurpose::Agent,
        SignaturePurpose::Rotation,
        SignaturePurpose::RotationProof,
        SignaturePurpose::Proposal,
        SignaturePurpose::Vote,
        SignaturePurpose::Feedback,
        SignaturePurpose::Member,
        SignaturePurpose::Log,
        SignaturePurpose::Attestation,
        SignaturePurpose::Cosignature,
        SignaturePurpose::Genesis,
        SignaturePurpose::ConsensusMessage,
        SignaturePurpose::Transaction,
        SignaturePurpose::Usage,
    ];
    let tag =
        |purpose: SignaturePurpose| purpose.with_domain_separated_message(b"", <[u8]>::to_vec);
    for signed_for in purposes {
        let is_hex = tag(signed_for).iter().all(u8::is_ascii_hexdigit);
        assert_eq!(is_hex, signed_for == SignaturePurpose::Message, "{signed_for:?}");
        let signed = key().sign(signed_for, b"{}");
        for used_for in purposes {
            let is_prefix = tag(used_for).starts_with(&tag(signed_for));
            assert_eq!(is_prefix, signed_for == used_for, "{signed_for:?} {used_for:?}");
            let verified = key().public_key().verify(used_for, b"{}", &signed.signature);
            assert_eq!(verified.is_ok(), signed_for == used_for, "{signed_for:?} {used_for:?}");
        }
    }
}

#[test]
fn a_secret_is_not_printed() {
    let secret = [0xab; 32];
    let text = format!("{:?}", NodeKey::from_secret(&secret));
    assert!(!text.contains("abab") && !text.contains("171, 171"), "{text}");
}

#[test]
fn a_label_is_short_and_printable() {
    assert!(is_valid_identity_label("x") && is_valid_identity_label(&"\u{20ac}".repeat(64)));
    for other in ["", "a\nb", "a\u{7f}", &"x".repeat(65), &"\u{20ac}".repeat(65)] {
        assert!(!is_valid_identity_label(other), "{other:?}");
    }
}

proptest! {
    #[test]
    fn signature_verifies_only_for_its_message(
        secret: [u8; 32],
        message in prop::collection::vec(any::<u8>(), 0..64),
        bit in 0_usize..512,
    ) {
        let key = NodeKey::from_secret(&secret);
        for purpose in [SignaturePurpose::Message, SignaturePurpose::Envelope] {
            let signed = key.sign(purpose, &message);
            let public = PublicKey::from_bytes(signed.public_key.as_bytes()).unwrap();
            prop_assert_eq!(public.verify(purpose, &message, &signed.signature), Ok(()));
            let mut flipped = signed.signature;
            flipped.0[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(public.verify(purpose, &message, &flipped).is_err());
            let longer = [&message[..], b"x"].concat();
            prop_assert!(public.verify(purpose, &longer, &signed.signature).is_err());
        }
    }

    #[test]
    fn verify_matches_dalek_verify_strict(
        message: [u8; 8],
        r in prop_oneof![
            Just(None),
            (0_usize..8).prop_map(|torsion| Some(EIGHT_TORSION[torsion].compress().0)),
            any::<[u8; 32]>().prop_map(Some),
            (0_u8..19).prop_map(|low| {
                let mut bytes = [0xff; 32];
                (bytes[0], bytes[31]) = (0xed + low, 0x7f);
                Some(bytes)
            }),
        ],
        s in prop_oneof![Just(None), Just(Some([0; 32])), any::<[u8; 32]>().prop_map(Some)],
    ) {
        let key = key();
        let mut signature = key.sign(SignaturePurpose::Envelope, &message).signature;
        if let Some(r) = r {
            signature.0[..32].copy_from_slice(&r);
        }
        if let Some(s) = s {
            signature.0[32..].copy_from_slice(&s);
        }
        let signed = [ENVELOPE_TAG, &message[..]].concat();
        let dalek_signature = ed25519_dalek::Signature::from_bytes(&signature.0);
        let is_strictly_valid = key.public.0.verify_strict(&signed, &dalek_signature).is_ok();
        let verified = key.public_key().verify(SignaturePurpose::Envelope, &message, &signature);
        prop_assert_eq!(verified.is_ok(), is_strictly_valid);
        prop_assert_eq!(is_strictly_valid, r.is_none() && s.is_none());
    }

    #[test]
    fn arbitrary_input_is_rejected_without_panic(signature in "\\PC{0,140}", public_key in "\\PC{0,70}") {
        prop_assert!(verify_encoded_signature(&unverified(b"x", &signature, &public_key)).is_err());
    }

    #[test]
    fn batch_verification_matches_individual_results(picks in prop::collection::vec(0_usize..8, 0..12)) {
        let honest = key();
        let other = NodeKey::from_secret(&[9; 32]);
        let sign = |key: &NodeKey, message: &'static [u8]| {
            let signed = key.sign(SignaturePurpose::Message, message);
            unverified(message, &signed.signature.to_hex(), &signed.public_key.to_hex())
        };
        let good = sign(&honest, b"a");
        let raw = honest.sign(SignaturePurpose::RawMessage, b"a").signature.to_hex();
        let kinds = [
            good.clone(),
            sign(&other, b"b"),
            SignatureVerificationInput { message: ::bytes::Bytes::from_static(b"tampered"), ..good.clone() },
            SignatureVerificationInput { public_key: "00".repeat(32), ..good.clone() },
            SignatureVerificationInput { public_key: "nothing".to_owned(), ..good.clone() },
            SignatureVerificationInput { signature: "nothing".to_owned(), ..good.clone() },
            SignatureVerificationInput { public_key: other.public_key().to_hex(), ..good.clone() },
            SignatureVerificationInput { signature: raw, ..good.clone() },
        ];
        let batch: Vec<_> = picks.iter().map(|pick| kinds[*pick].clone()).collect();
        let single: Vec<_> = batch.iter().map(verify_encoded_signature).collect();
        prop_assert_eq!(verify_encoded_signatures(&batch), single);
    }
}
