//! The root of a keyspace calls every method and HTTP route, and reaches nothing outside of its keyspace.
//!
//! `calls.txt` has the methods that it may call. All others in the descriptors have to be refused, so a new
//! method fails this test unless it is refused or listed there.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use distribkv::wire::etcdserverpb::WatchResponse;
use distribkv_edge::gateway::Route;
use serde_json::{Value, json};
use tonic::Code;

use super::secure_cluster::{Client, with_base64};
use crate::access::methods::paths;
use crate::access::support::Stream;
use crate::conformance::schema::Method;
use crate::processes::Cluster;

/// A part of every name and value that a tenant must not see.
const MARK: &str = "concealed";
const NEIGHBOUR: &str = "concealed-tenant";
const ALL_KEYS: &str = r#"{"key": '!', "range_end": '~'}"#;
const PROBES: [&str; 5] = ["/health", "/livez?verbose", "/readyz?verbose", "/readyz/non_learner", "/version"];
const PAGES_WITH_LOGIN: [&str; 3] = ["/", "/status.json", "/metrics/keyspaces"];

/// The content of each neighbour.
const CONTENT: [(&str, &str); 13] = [
    ("LeaseGrant", r#"{"ID": 7, "TTL": 600}"#),
    ("Put", r#"{"key": 'key', "value": 'concealed', "lease": 7}"#),
    ("Lock", r#"{"name": 'lock', "lease": 7}"#),
    ("Campaign", r#"{"name": 'election', "value": 'concealed', "lease": 7}"#),
    ("Put", r#"{"key": 'concealed', "lease": 7}"#),
    ("RoleAdd", r#"{"name": "app"}"#),
    ("RoleAdd", r#"{"name": "concealed"}"#),
    ("RoleGrantPermission", r#"{"name": "app", "perm": {"key": 'key'}}"#),
    ("UserAdd", r#"{"name": "app", "password": "theirs"}"#),
    ("UserGrantRole", r#"{"user": "app", "role": "app"}"#),
    ("UserAdd", r#"{"name": "admin"}"#),
    ("UserAdd", r#"{"name": "concealed"}"#),
    ("Alarm", r#"{"action": "ACTIVATE", "memberID": 77, "alarm": "NOSPACE"}"#),
];
/// The calls that read it.
const READS: [(&str, &str); 10] = [
    ("Range", ALL_KEYS),
    ("Range", r#"{"key": 'key', "revision": 2}"#),
    ("HashKV", "{}"),
    ("LeaseLeases", "{}"),
    ("UserList", "{}"),
    ("UserGet", r#"{"name": "app"}"#),
    ("RoleList", "{}"),
    ("RoleGet", r#"{"role": "app"}"#),
    ("Alarm", "{}"),
    ("MemberList", "{}"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transport {
    Grpc,
    Gateway,
    /// With the prefix and the aliases of earlier versions of etcd.
    OldGateway,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Login {
    Token,
    Certificate,
}

struct Step {
    method: String,
    request: String,
    expected: String,
}

impl Step {
    /// At least one for every method.
    fn all() -> Vec<Self> {
        let script = std::fs::read_to_string("tests/nodes/tenants/calls.txt").expect("the script exists");
        let mut steps = Vec::new();
        for line in script.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (call, expected) = line.split_once(" =>").expect(line);
            let (method, request) = call.split_once(' ').expect(line);
            steps.push(Self {
                method: method.into(),
                request: request.into(),
                expected: expected.trim().into(),
            });
        }
        for method in paths() {
            if steps.iter().all(|step| step.path() != method) {
                let expected = "code:7,message:etcdserver: this call concerns the whole cluster".into();
                steps.push(Self { method, request: "{}".into(), expected });
            }
        }
        steps
    }

    fn path(&self) -> &str {
        if self.method.starts_with('/') { &self.method } else { &Method::named(&self.method).path }
    }

    /// The answers without headers and quotes. `None`: the transport lacks the method.
    async fn run(&self, client: &Client, transport: Transport) -> Option<String> {
        let routes = Route::all().filter(|(_, method)| *method == self.path()).map(|(route, _)| route);
        let mut answers = match transport {
            Transport::Grpc => client.call(&self.method, &self.request).await,
            Transport::Gateway => client.post(&format!("/v3/{}", routes.max()?), &self.request),
            Transport::OldGateway => client.post(&format!("/v3beta/{}", routes.min()?), &self.request),
        };
        for answer in answers.iter_mut().filter_map(Value::as_object_mut) {
            answer.retain(|name, _| name != "header" && name != "error");
        }
        Some(Value::from(answers).to_string().replace('"', ""))
    }
}

/// Whether a text has the mark, also at any position within base64.
fn has_mark(text: &str) -> bool {
    text.contains(MARK) || MARK.as_bytes().windows(6).any(|part| text.contains(&BASE64_STANDARD.encode(part)))
}

pub(super) async fn add_root(client: &Client, name: &str, password: &str) {
    client.ask("UserAdd", &json!({"name": name, "password": password}).to_string()).await;
    client.ask("UserGrantRole", &json!({"user": name, "role": "root"}).to_string()).await;
}

pub(super) async fn cluster_with_access_control() -> Cluster {
    let cluster = Cluster::secure(1).await;
    add_root(&cluster.root(1), "root", "").await;
    add_root(&cluster.root(1), "operator", "secret").await;
    cluster.root(1).ask("AuthEnable", "{}").await;
    cluster
}

async fn watch_all(client: &Client) -> Stream {
    let mut watch =
        client.open("Watch", &format!(r#"{{"create_request": {ALL_KEYS}}}"#)).await.expect("open");
    assert!(watch.next::<WatchResponse>().await.expect("an answer").created);
    watch
}

async fn state_of(cluster: &Cluster, neighbours: &[Client; 2]) -> Vec<Value> {
    let mut state =
        vec![cluster.kvctl("scan").await.output.into(), neighbours[1].ask("AuthStatus", "{}").await];
    state.push(neighbours[0].ask("/distribkv.v1.Maintenance/ListKeyspaces", "").await);
    for neighbour in neighbours {
        for (method, request) in READS {
            state.push(neighbour.ask(method, request).await);
        }
    }
    state
}

/// Returns the unexpected answers of the tenant's own keyspace.
async fn faults_at_home(tenant: &Client, transport: Transport) -> Vec<String> {
    let mut faults = Vec::new();
    for path in PROBES.into_iter().chain(PAGES_WITH_LOGIN).chain(["/metrics"]) {
        let (code, body) = tenant.get(path);
        if code != if PROBES.contains(&path) { 200 } else { 404 } || has_mark(&body) {
            faults.push(format!("own {path}: {code} {body:.200}"));
        }
    }
    for step in Step::all() {
        let Some(text) = step.run(tenant, transport).await else { continue };
        let Step { method, request, expected } = step;
        let expected = if transport == Transport::Grpc { expected } else { with_base64(&expected) };
        let is_expected = text.contains(&expected.replace(['"', '\''], ""))
            && text.starts_with("[{code:") == expected.starts_with("code:");
        if !is_expected || has_mark(&text) || text.contains("memberID:77") {
            faults.push(format!("own {transport:?} {method} {request}: {text:.200}"));
        }
    }
    faults
}

/// Returns what the credentials of a tenant achieve on the connection of a neighbour.
async fn faults_abroad(stranger: &Client, transport: Transport) -> Vec<String> {
    let mut faults = Vec::new();
    for path in PROBES.into_iter().chain(PAGES_WITH_LOGIN).chain(["/metrics"]) {
        let (code, body) = stranger.get(path);
        if code == 0 || (PAGES_WITH_LOGIN.contains(&path) && ![401, 404].contains(&code)) || has_mark(&body) {
            faults.push(format!("foreign {path}: {code} {body:.200}"));
        }
    }
    for step in Step::all() {
        let Some(text) = step.run(stranger, transport).await else { continue };
        let is_expected = match step.method.as_str() {
            "Authenticate" => text.contains("authentication failed"),
            open if open == "AuthStatus" || open.ends_with("/Identify") || open.starts_with("/grpc.") => true,
            "Watch" if transport != Transport::Grpc => {
                text.contains("canceled:true") && !text.contains("revision")
            }
            _ => text.starts_with("[{code:7,") || text.starts_with("[{code:16,"),
        };
        if !is_expected || has_mark(&text) {
            faults.push(format!("foreign {transport:?} {}: {text:.200}", step.method));
        }
    }
    faults
}

/// Lets the root of a new keyspace try everything, and deletes the keyspace.
async fn faults_of_tenant(
    cluster: &Cluster,
    neighbours: &[Client],
    transport: Transport,
    login: Login,
) -> Vec<String> {
    let home = cluster.create("own").await;
    add_root(&home, "admin", "own").await;
    add_root(&home, "holder", "").await;
    let token = home.log_in("admin", "own").await.authorization;
    let as_tenant = |client: &Client| match login {
        Login::Token => client.with_authorization(&token),
        Login::Certificate => client.with_certificate("holder"),
    };
    let home = if login == Login::Token { cluster.root(1).naming("own") } else { home };
    let mut faults = faults_at_home(&as_tenant(&home), transport).await;
    for neighbour in neighbours {
        faults.extend(faults_abroad(&as_tenant(neighbour), transport).await);
    }
    if login == Login::Token {
        let basic = format!("Basic {}", BASE64_STANDARD.encode("admin:own"));
        assert_eq!(cluster.root(1).with_authorization(&basic).get("/status.json").0, 401);
    }
    cluster.kvctl("keyspace delete own --yes").await.assert_prints(&[]);
    faults
}

#[tokio::test]
async fn the_root_of_a_keyspace_sees_and_changes_nothing_else() {
    check_isolation(&[(Transport::Grpc, Login::Token), (Transport::Gateway, Login::Certificate)]).await;
}

#[tokio::test]
#[ignore = "a long form"]
async fn the_other_combinations_of_transport_and_login_are_isolated() {
    check_isolation(&[(Transport::Grpc, Login::Certificate), (Transport::OldGateway, Login::Token)]).await;
}

async fn check_isolation(tenants: &[(Transport, Login)]) {
    let cluster = cluster_with_access_control().await;
    let (neighbours, idle) =
        ([cluster.root(1), cluster.create(NEIGHBOUR).await], cluster.create("idle").await);
    let mut watches = vec![(watch_all(&idle).await, &idle)];
    cluster.kvctl("put key concealed").await.assert_prints(&[]);
    for neighbour in &neighbours {
        for (method, request) in CONTENT {
            neighbour.ask(method, request).await;
        }
        watches.push((watch_all(neighbour).await, neighbour));
        let snapshot = Value::from(neighbour.post("/v3/maintenance/snapshot", "{}")).to_string();
        assert!(has_mark(&snapshot), "the test would not notice a foreign snapshot");
    }
    neighbours[1].ask("UserGrantRole", r#"{"user": "admin", "role": "root"}"#).await;
    let (before, mut faults) = (state_of(&cluster, &neighbours).await, Vec::new());
    for &(transport, login) in tenants {
        faults.extend(faults_of_tenant(&cluster, &neighbours, transport, login).await);
        for neighbour in &neighbours {
            neighbour.log_in("app", "theirs").await.ask("Range", r#"{"key": 'key'}"#).await;
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert_eq!(state_of(&cluster, &neighbours).await, before);
    for (mut watch, client) in watches {
        let (operator, key) = (client.log_in("operator", "secret").await, client.port.to_string());
        operator.ask("Alarm", r#"{"action": "DEACTIVATE", "memberID": 77, "alarm": "NOSPACE"}"#).await;
        operator.ask("Put", &json!({"key": key}).to_string()).await;
        let events = watch.next::<WatchResponse>().await.expect("an event").events;
        assert_eq!(events.into_iter().filter_map(|event| Some(event.kv?.key)).collect::<Vec<_>>(), [key]);
    }
}

#[tokio::test]
async fn only_operators_see_the_names_of_keyspaces() {
    let cluster = cluster_with_access_control().await;
    let (root, tenant) = (cluster.root(1), cluster.create(NEIGHBOUR).await);
    root.ask("UserAdd", r#"{"name": "holder"}"#).await;
    let user = root.with_certificate("holder");
    for step in Step::all() {
        let text = step.run(&user, Transport::Grpc).await.expect("gRPC has every method");
        assert!(!has_mark(&text), "{}: {text}", step.method);
    }
    for path in PROBES.into_iter().chain(PAGES_WITH_LOGIN).chain(["/metrics"]) {
        let (code, body) = user.get(path);
        assert!((code == 200) != (path == "/metrics/keyspaces") && !has_mark(&body), "{path}: {code} {body}");
    }
    let status = tenant.with_certificate("holder").call("Status", "{}").await;
    assert_eq!(status[0]["code"], Code::PermissionDenied as i32);
    for path in ["/status.json", "/metrics/keyspaces"] {
        root.wait_for(path, 200, NEIGHBOUR).await;
    }
    // An operator has one name and password everywhere, but each token has one keyspace.
    let token = tenant.log_in("operator", "secret").await.authorization;
    let status = root.with_authorization(&token).call("Status", "{}").await;
    assert_eq!(status[0]["code"], Code::Unauthenticated as i32);
}

#[tokio::test]
async fn a_deleted_keyspace_ends_its_streams_and_its_users() {
    let cluster = cluster_with_access_control().await;
    let old = cluster.create("own").await;
    add_root(&old, "holder", "own").await;
    let tenant = cluster.root(1).naming("own").log_in("holder", "own").await;
    for (method, request) in &CONTENT[..4] {
        tenant.ask(method, request).await;
    }
    let mut streams = vec![watch_all(&tenant).await, watch_all(&old).await];
    for (method, request) in [("LeaseKeepAlive", r#"{"ID": 7}"#), ("Observe", r#"{"name": 'election'}"#)] {
        let mut stream = tenant.open(method, request).await.expect(method);
        stream.next::<()>().await.expect(method);
        streams.push(stream);
    }
    cluster.kvctl("keyspace delete own --yes").await.assert_prints(&[]);
    for (index, mut stream) in streams.into_iter().enumerate() {
        let status = stream.next::<()>().await.expect_err("the stream ends");
        assert_eq!(status.code(), Code::Unavailable, "stream {index}: {status:?}");
    }
    old.wait_for("/version", 0, "refused").await;

    let new = cluster.create("own").await;
    for (method, request) in [("Range", ALL_KEYS), ("LeaseLeases", "{}"), ("UserList", "{}")] {
        let answer = new.ask(method, request).await;
        assert_eq!(answer, json!({"header": answer["header"]}), "{method}");
    }
    let by_certificate = new.with_certificate("holder").call("Range", ALL_KEYS).await;
    assert_eq!(by_certificate[0]["code"], Code::PermissionDenied as i32);
    add_root(&new, "holder", "own").await;
    assert_eq!(tenant.call("Range", ALL_KEYS).await[0]["code"], Code::Unauthenticated as i32);
}
