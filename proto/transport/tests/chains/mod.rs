//! Chains of a root, an intermediate CA and a leaf that rustls refuses for their form.
//!
//! Each form must be accepted, and must excuse no other fault.

use base64::Engine as _;
use quorate_transport::issue::{Pair, Usage};
use quorate_transport::{Certificate, ClientTls, KeyFiles, PortSettings, unix_now, verify};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CidrSubnet, CustomExtension, DnType,
    ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose, NameConstraints,
    SigningKey as _, date_time_ymd,
};

use super::{OK, UNTRUSTED, VERSIONS, assert_outcome, client, handshake, port, read, settings};

struct Parts {
    root: CertificateParams,
    between: CertificateParams,
    leaf: CertificateParams,
    /// The CA of this name signs with another key than its certificate has.
    forged: &'static str,
    /// A second CA with the name of `between` stands below it.
    has_namesake: bool,
    between_edit: Edit,
    leaf_edit: Edit,
}

/// Changes the signed part of a certificate, and the contents of its outer signature algorithm.
type Edit = fn(&mut [u8], &mut Vec<u8>);

const ECDSA_SHA256: &[u8] = b"\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02";
const VERSION_3: &[u8] = b"\xa0\x03\x02\x01\x02";

type Change = fn(&mut Parts);

const CA: IsCa = IsCa::Ca(BasicConstraints::Unconstrained);

const FORMS: [Change; 6] = [
    |it| it.leaf.is_ca = CA,
    |it| it.leaf.custom_extensions.push(policies()),
    |it| it.between.custom_extensions.push(policies()),
    // inhibitAnyPolicy
    |it| it.between.custom_extensions.push(critical(&[2, 5, 29, 54], b"\x02\x01\0")),
    |it| it.leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any],
    |it| it.between.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any],
];

fn critical(oid: &[u64], der: &[u8]) -> CustomExtension {
    let mut extension = CustomExtension::from_oid_content(oid, der.to_vec());
    extension.set_criticality(true);
    extension
}

fn policies() -> CustomExtension {
    critical(&[2, 5, 29, 32], b"\x30\x06\x30\x04\x06\x02\x2a\x03")
}

fn unknown() -> CustomExtension {
    critical(&[1, 2, 3], b"\x05\0")
}

fn permitting(subtree: GeneralSubtree) -> Option<NameConstraints> {
    Some(NameConstraints { permitted_subtrees: vec![subtree], excluded_subtrees: Vec::new() })
}

fn excluding(subtree: GeneralSubtree) -> Option<NameConstraints> {
    Some(NameConstraints { permitted_subtrees: Vec::new(), excluded_subtrees: vec![subtree] })
}

fn dns(name: &str) -> GeneralSubtree {
    GeneralSubtree::DnsName(name.to_owned())
}

fn element(tag: u8, contents: &[u8]) -> Vec<u8> {
    let header = match u16::try_from(contents.len()).unwrap().to_be_bytes() {
        [0, low @ 0..=0x7f] => vec![tag, low],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [header.as_slice(), contents].concat()
}

/// Replaces the last byte of the first `pattern`.
fn patch(bytes: &mut [u8], pattern: &[u8], last: u8) {
    let start = bytes.windows(pattern.len()).position(|it| it == pattern).unwrap();
    bytes[start + pattern.len() - 1] = last;
}

/// Returns the PEM of the certificate after `edit`, with a new signature by `key`.
fn edited(der: &[u8], edit: Edit, key: &KeyPair) -> String {
    let parsed = x509_parser::parse_x509_certificate(der).unwrap().1;
    let mut signed = parsed.tbs_certificate.as_ref().to_vec();
    let mut algorithm = ECDSA_SHA256.to_vec();
    edit(&mut signed, &mut algorithm);
    let signature = element(3, &[vec![0], key.sign(&signed).unwrap()].concat());
    let der = element(0x30, &[signed, element(0x30, &algorithm), signature].concat());
    let text = base64::engine::general_purpose::STANDARD.encode(der);
    format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
}

/// Returns the leaf with its chain and its key, and the root.
fn build(changes: &[Change]) -> (Pair, String) {
    build_with(|parts| changes.iter().for_each(|change| change(parts)))
}

fn build_with(change: impl Fn(&mut Parts)) -> (Pair, String) {
    let ca = |name| {
        let mut ca = CertificateParams::default();
        ca.distinguished_name.push(DnType::CommonName, name);
        ca.is_ca = CA;
        ca
    };
    let names = ["localhost", "*.peers.test", "127.0.0.1"].map(str::to_owned);
    let leaf = CertificateParams::new(names).unwrap();
    let mut parts = Parts {
        root: ca("root"),
        between: ca("between"),
        leaf,
        forged: "",
        has_namesake: false,
        between_edit: |_, _| {},
        leaf_edit: |_, _| {},
    };
    change(&mut parts);

    let key = || KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let impostor = |name| CertifiedIssuer::self_signed(ca(name), key()).unwrap();
    let root = CertifiedIssuer::self_signed(parts.root, key()).unwrap();
    let signer = if parts.forged == "root" { &impostor("root") } else { &root };
    let between = CertifiedIssuer::signed_by(parts.between, key(), signer).unwrap();
    let mut chain = edited(between.der(), parts.between_edit, signer.key());
    let mut signer = if parts.forged == "between" { impostor("between") } else { between };
    if parts.has_namesake {
        signer = CertifiedIssuer::signed_by(ca("between"), key(), &signer).unwrap();
        chain += &signer.pem();
    }
    let own = key();
    let leaf = parts.leaf.signed_by(&own, &signer).unwrap();
    let cert_pem = edited(leaf.der(), parts.leaf_edit, signer.key()) + &chain;
    (Pair { cert_pem, key_pem: own.serialize_pem() }, root.pem())
}

fn refusal(changes: &[Change]) -> String {
    let (pair, root) = build(changes);
    verify(&pair, &root, Usage::Client, unix_now()).unwrap_err().to_string()
}

#[track_caller]
fn assert_verified(pair: &Pair, cas: &str, expected: &str, case: &str) {
    for usage in [Usage::Server, Usage::Client] {
        assert_outcome(verify(pair, cas, usage, unix_now()), expected, case);
    }
}

#[tokio::test]
async fn each_form_serves_and_dials() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name, text: &str| {
        std::fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name)
    };
    for (index, form) in FORMS.into_iter().enumerate() {
        let (pair, root) = build(&[form]);
        let own = Some((pair.cert_pem.as_bytes(), pair.key_pem.as_bytes()));
        let dialer = ClientTls::from_pem(root.as_bytes(), own).unwrap();
        for version in VERSIONS {
            let port = port(PortSettings {
                files: Some(KeyFiles {
                    cert: write("crt", &pair.cert_pem),
                    key: write("key", &pair.key_pem),
                }),
                ca: Some(write("ca", &root)),
                ..settings("sec1", "ca", version)
            });
            assert_eq!(port.fault(), None);
            assert_outcome(handshake(&port, &dialer).await, OK, &format!("form {index}"));
            let misled = dialer.clone().with_server_name("other").unwrap();
            assert_outcome(handshake(&port, &misled).await, "not valid for other", "name");
            assert_outcome(handshake(&port, &client("sec1", "ca")).await, UNTRUSTED, "other CA");
        }
    }
}

#[test]
fn no_form_excuses_another_fault() {
    let faults: [(Change, &str); 20] = [
        (|it| it.forged = "root", "bad signature"),
        (|it| it.forged = "between", "bad signature"),
        (|it| it.leaf.not_after = date_time_ymd(2020, 1, 2), "certificate expired on 2020"),
        (|it| it.between.not_after = date_time_ymd(2020, 1, 2), "between\", which expired on"),
        (|it| it.root.not_after = date_time_ymd(2020, 1, 2), "root\", which expired on"),
        (|it| it.between.not_before = date_time_ymd(4000, 1, 1), "is not valid before 4000"),
        (|it| it.between.is_ca = IsCa::NoCa, "between\", which lacks CA:TRUE"),
        (|it| it.root.is_ca = IsCa::ExplicitNoCa, "root\", which lacks CA:TRUE"),
        (|it| it.between.key_usages = vec![KeyUsagePurpose::CrlSign], "keyCertSign"),
        (|it| it.root.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)), "pathlen below 1"),
        (
            |it| it.root.extended_key_usages = vec![ExtendedKeyUsagePurpose::CodeSigning],
            "root\", which lacks the ext",
        ),
        (
            |it| it.leaf.custom_extensions.push(unknown()),
            "certificate has the unknown critical extension 1.2.3",
        ),
        (|it| it.between.custom_extensions.push(unknown()), "between\", which has the unknown"),
        (|it| it.root.custom_extensions.push(unknown()), "root\", which has the unknown"),
        (
            |it| {
                it.between.custom_extensions.push(critical(&[2, 5, 29, 36], b"\x30\x03\x80\x01\0"))
            },
            "requireExplicitPolicy",
        ),
        (
            |it| it.root.name_constraints = permitting(dns("localhost")),
            "root\", which has name constraints",
        ),
        (
            |it| it.between.name_constraints = permitting(dns("test")),
            "between\", which has name constraints",
        ),
        (|it| it.root.name_constraints = excluding(dns("localhost")), "root\", which"),
        // The wildcard of the leaf covers this name.
        (|it| it.root.name_constraints = excluding(dns("a.peers.test")), "root\", which"),
        (
            |it| {
                it.root.name_constraints =
                    excluding(GeneralSubtree::IpAddress(CidrSubnet::V4([0; 4], [0; 4])))
            },
            "root\", which has name constraints",
        ),
    ];
    let ordinary: Change = |_| {};
    for (index, form) in FORMS.into_iter().chain([ordinary]).enumerate() {
        for (fault, expected) in faults {
            let (pair, root) = build(&[form, fault]);
            assert_verified(&pair, &root, expected, &format!("form {index}"));
        }
    }
}

#[test]
fn any_usage_lifts_no_other_certificates_limit() {
    let limits: [Change; 2] = [
        |it| it.leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
        |it| it.between.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
    ];
    for (limit, any) in limits.into_iter().zip([FORMS[5], FORMS[4]]) {
        let (pair, root) = build(&[limit, any]);
        assert_outcome(verify(&pair, &root, Usage::Server, unix_now()), OK, "server");
        assert_outcome(verify(&pair, &root, Usage::Client, unix_now()), "clientAuth", "client");
    }
}

#[test]
fn forms_work_under_permitted_names() {
    let constrain: Change = |it| {
        let permitted_subtrees = vec![dns("localhost"), dns("test")];
        it.root.name_constraints =
            Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    };
    for form in FORMS {
        let (pair, root) = build(&[form, constrain]);
        assert_verified(&pair, &root, OK, "permitted");
    }
}

/// The second verifier would accept this URI. An unused certificate must not bring a chain before that verifier.
#[test]
fn rustls_alone_decides_on_ordinary_paths() {
    let with_uri: Change = |it| {
        it.leaf.subject_alt_names.push(rcgen::SanType::URI("spiffe://a/b".try_into().unwrap()));
        it.root
            .custom_extensions
            .push(critical(&[2, 5, 29, 30], b"\x30\x07\xa0\x05\x30\x03\x86\x01a"));
    };
    let (pair, root) = build(&[with_uri, FORMS[0]]);
    assert_verified(&pair, &root, OK, "second verifier");
    let (mut pair, root) = build(&[with_uri]);
    pair.cert_pem += &build(&FORMS).0.cert_pem;
    assert_verified(&pair, &root, "has name constraints", "ordinary");
}

#[test]
fn malformed_name_evades_no_exclusion() {
    let evade: Change = |it| {
        it.leaf.subject_alt_names = vec![rcgen::SanType::DnsName("a.test.".try_into().unwrap())];
        it.root.name_constraints = excluding(dns("test"));
    };
    for changes in [&[evade][..], &[evade, FORMS[0]]] {
        let (pair, root) = build(changes);
        assert_verified(&pair, &root, "root\", which", "trailing dot");
    }
}

#[test]
fn pinning_excuses_no_unknown_critical_extension() {
    let with_unknown: Change = |it| it.leaf.custom_extensions.push(unknown());
    for (changes, expected) in [(&[FORMS[1]][..], OK), (&[FORMS[1], with_unknown], "1.2.3")] {
        let (pair, _) = build(changes);
        assert_verified(&pair, &pair.cert_pem, expected, "pinned");
    }
}

#[test]
fn repeated_ca_counts_once_in_the_path() {
    let (mut pair, root) =
        build(&[|it| it.root.is_ca = IsCa::Ca(BasicConstraints::Constrained(1))]);
    pair.cert_pem = pair.cert_pem.repeat(2);
    assert_verified(&pair, &root, OK, "repeated");
}

/// Each of these CAs has signed all others, so an unbounded search would try every order of them.
#[test]
fn search_among_many_cas_ends() {
    let key = KeyPair::generate().unwrap();
    let signed = |index| {
        let mut params = CertificateParams::new([format!("ca-{index}")]).unwrap();
        params.is_ca = CA;
        params.self_signed(&key).unwrap().pem()
    };
    let pair = Pair { cert_pem: (0..30).map(signed).collect(), key_pem: key.serialize_pem() };
    assert_verified(&pair, &String::from_utf8(read("ca")).unwrap(), UNTRUSTED, "cycle");
}

#[test]
fn no_advice_trusts_a_presented_certificate() {
    let forged_with_sha224: Change = |it| {
        it.forged = "root";
        it.between_edit = |signed, algorithm| {
            patch(signed, ECDSA_SHA256, 1);
            patch(algorithm, ECDSA_SHA256, 1);
        };
    };
    let below_exclusion: Change = |it| {
        it.root.name_constraints = excluding(dns("localhost"));
        it.between.extended_key_usages = vec![ExtendedKeyUsagePurpose::Any];
    };
    let explicit_policy: Change =
        |it| it.between.custom_extensions.push(critical(&[2, 5, 29, 36], b"\x30\x03\x80\x01\0"));
    let cases: [(Change, &str); 5] = [
        (forged_with_sha224, "may be forged"),
        (|it| it.between.is_ca = IsCa::ExplicitNoCa, "With a real CA"),
        (|it| it.between.not_after = date_time_ymd(2020, 1, 2), "its issuer must reissue it"),
        (below_exclusion, "its issuer must reissue it"),
        (explicit_policy, "its issuer must reissue it"),
    ];
    for (change, expected) in cases {
        let text = refusal(&[change]);
        assert!(text.contains(expected), "{text}");
        assert!(!text.contains("CA_FILE") && !text.contains("-clrext"), "{text}");
    }
}

#[test]
fn advice_for_an_expired_root_keeps_its_extensions() {
    let text = refusal(&[|it| it.root.not_after = date_time_ymd(2020, 1, 2)]);
    assert!(text.contains(">> CA_FILE") && !text.contains("-clrext"), "{text}");
}

#[test]
fn unreadable_name_constraints_are_refused() {
    fn constrain(parts: &mut Parts, lists: &[(u8, &[&[u8]])]) {
        let list = |(tag, names): &(u8, &[&[u8]])| {
            element(*tag, &names.iter().flat_map(|it| element(0x30, it)).collect::<Vec<_>>())
        };
        let value = element(0x30, &lists.iter().flat_map(list).collect::<Vec<_>>());
        parts.between.custom_extensions.push(critical(&[2, 5, 29, 30], &value));
    }
    let cases: [Change; 7] = [
        |it| constrain(it, &[(0xa0, &[]), (0xa1, &[b"\x82\x09localhost"])]),
        |it| constrain(it, &[(0xa1, &[b"\x87\x08\x0a\0\0\0\xff\0\0\0"]), (0xa0, &[b"\x82\x01a"])]),
        |it| constrain(it, &[(0xa1, &[b"\x87\x08\x7f\0\0\x01\xff\0\0\xff"])]),
        |it| constrain(it, &[(0xa1, &[b"\x87\x04\x7f\0\0\x01"])]),
        |it| constrain(it, &[(0xa0, &[b"\x82\x01a", b""])]),
        |it| constrain(it, &[(0xa0, &[b"\x87\x04\x0a\0\0\x01"])]),
        |it| constrain(it, &[]),
    ];
    for (index, case) in cases.into_iter().enumerate() {
        let (pair, root) = build(&[FORMS[0], case]);
        assert_verified(&pair, &root, "which has name constraints", &format!("case {index}"));
    }
}

#[test]
fn refusal_quotes_little_and_no_unverified_extension() {
    let long_oid: Change = |it| it.leaf.custom_extensions.push(critical(&[1; 5000], b""));
    let long_subject: Change = |it| {
        it.between.distinguished_name.push(DnType::CommonName, "ü".repeat(5000));
        it.between.is_ca = IsCa::NoCa;
    };
    for change in [long_oid, long_subject] {
        let text = refusal(&[change]);
        assert!(text.contains("...") && text.len() < 1000, "{text}");
    }
    assert!(refusal(&[long_oid, |it| it.forged = "root"]).contains("bad signature"));
}

#[test]
fn self_issued_ca_counts_for_the_path_length() {
    let below_between: Change = |it| {
        it.between.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        it.has_namesake = true;
    };
    let below_root: Change = |it| {
        it.root.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        it.between.distinguished_name.push(DnType::CommonName, "root");
    };
    for change in [below_between, below_root] {
        let (pair, root) = build(&[FORMS[0], change]);
        assert_verified(&pair, &root, "pathlen below 1", "limited");
    }
    let (pair, root) = build(&[FORMS[0], |it| it.has_namesake = true]);
    assert_verified(&pair, &root, OK, "unlimited");
}

#[test]
fn malformed_certificates_are_refused() {
    fn junk() -> CustomExtension {
        critical(&[2, 5, 29, 32], b"junk")
    }
    let edits: [(Edit, &str); 5] = [
        (|signed, _| patch(signed, VERSION_3, 0), "invalid version"),
        (|signed, _| patch(signed, VERSION_3, 1), "invalid version"),
        (|signed, _| patch(signed, VERSION_3, 3), "invalid version"),
        (|signed, _| patch(signed, ECDSA_SHA256, 3), "different signature algorithms"),
        (|_, algorithm| algorithm.extend(b"\x04\x04junk"), "unsupported signature"),
    ];
    for (edit, expected) in edits {
        let of_leaf = |it: &mut Parts| it.leaf_edit = edit;
        let of_between = |it: &mut Parts| it.between_edit = edit;
        for change in [&of_leaf as &dyn Fn(&mut Parts), &of_between] {
            let (pair, root) = build_with(|it| {
                it.leaf.is_ca = CA;
                change(it);
            });
            assert_verified(&pair, &root, expected, "edited");
        }
    }
    let policies: [Change; 2] = [
        |it| it.leaf.custom_extensions.push(junk()),
        |it| it.between.custom_extensions.push(junk()),
    ];
    for change in policies {
        let (pair, root) = build(&[change]);
        assert_verified(&pair, &root, "unreadable critical extension", "policies");
    }
}

#[test]
fn mapped_address_covers_only_itself() {
    let (pair, _) = build(&[|it| {
        it.leaf.subject_alt_names =
            vec![rcgen::SanType::IpAddress("::ffff:10.0.0.1".parse().unwrap())];
    }]);
    let leaf = Certificate::parse_pem(pair.cert_pem.as_bytes()).unwrap().remove(0);
    assert!(leaf.is_valid_for("::ffff:10.0.0.1"));
    assert!(!leaf.is_valid_for("10.0.0.1") && !leaf.is_valid_for("::ffff:10.0.0.2"));
}
