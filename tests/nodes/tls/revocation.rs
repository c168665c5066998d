//! A certificate that is revoked while its holder has a connection.

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, IsCa, KeyIdMethod,
    KeyPair, RevokedCertParams, date_time_ymd,
};

use super::{AS_CLIENT, FOR_CLIENTS, Pki, assert_exit};
use crate::processes::KVCTL;

fn revocation_list(ca: &CertifiedIssuer<'_, KeyPair>, serial: u64) -> String {
    let (this_update, next_update) = (date_time_ymd(2020, 1, 1), date_time_ymd(2200, 1, 1));
    let revoked = RevokedCertParams {
        serial_number: serial.into(),
        revocation_time: this_update,
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update,
        next_update,
        crl_number: serial.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    list.signed_by(ca).and_then(|list| list.pem()).expect("a valid list")
}

#[tokio::test]
async fn a_revoked_certificate_loses_its_watch() {
    let (pki, mut params) = (Pki::new(), CertificateParams::default());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("a CA");
    let (key, mut params) = (KeyPair::generate().expect("a key"), CertificateParams::default());
    params.serial_number = Some(7.into());
    pki.write("thief.crt", &params.signed_by(&key, &ca).expect("valid").pem());
    pki.write("thief.key", &key.serialize_pem());
    pki.write("ca.crt", &(pki.ca.pem() + &ca.pem()));
    pki.write("crl.pem", &revocation_list(&ca, 1));
    let cluster = pki.cluster(1, &format!("{FOR_CLIENTS} --client-crl-file crl.pem")).await;
    let common = format!("--endpoints {} --keyspace etcd", cluster.address(1));
    let put = async |value| {
        assert_exit(&pki.run(KVCTL, &format!("{common} {AS_CLIENT} put k {value}")).await, 0, "")
    };
    let [mut thief, client] = ["--cacert ca.crt --cert thief.crt --key thief.key", AS_CLIENT].map(|flags| {
        pki.spawn(std::process::Command::new(KVCTL), &format!("{common} {flags} watch k --rev 1"))
    });
    put("early").await;
    thief.wait_for_line("early").await;
    client.wait_for_line("early").await;

    pki.write("crl.pem", &revocation_list(&ca, 7));
    let log = cluster.node(1).process();
    log.wait_for_line("closing the connections of a client whose certificate is revoked").await;
    put("late").await;
    client.wait_for_line("late").await;
    // Its new connection is refused.
    log.wait_for_line("the client's certificate is revoked").await;
    thief.kill();
    assert!(!thief.output().contains("late"), "{}", thief.output());
}
