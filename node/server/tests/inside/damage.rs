//! Damage to one of a stopped node's own files: its identity, credentials and address book.
//!
//! The product's own code reads each file, and the result is compared with what was written. The Raft log, the stored
//! state, snapshots and job logs are tested in the same way by the crates that write them.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use hodei_client::{failure::Failure, net::tls, pki::address_book::AddressBook};
use hodei_common::{durable, pem::generate_key, seal};
use hodei_damage::{
    Case, FOREIGN, MISSING, Matrix, Of, Row, STALE, Verdict, WHOLE, cases, copy_dir, directory, harm_dir, row, whole,
};
use rcgen::KeyPair;
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;

use crate::{
    config,
    data_dir::{DataDir, Identity},
    pki::credentials::{self, Credentials},
    secrets::{self, KeyRing},
    startup::{
        app::replica::{self, OpenError},
        log_owner, prepare, replacement,
    },
};

/// Nobody but the first administrator's command line reads them.
const ADMIN: &str = "admin";

#[derive(Clone, PartialEq)]
struct LoadedFiles {
    identity: Identity,
    book: AddressBook,
    authority: (Vec<u8>, Vec<u8>),
    own: (Vec<CertificateDer<'static>>, [u8; 32]),
    secrets: [u8; 32],
    notes: BTreeMap<&'static str, Option<toml::Table>>,
    replacement_key: Option<[u8; 32]>,
    admin: Vec<CertificateDer<'static>>,
    admin_key: Vec<u8>,
}

/// A directory with all files that there may be, and the older copies that there may be of them.
struct Victim {
    root: tempfile::TempDir,
    older: BTreeMap<&'static str, Vec<Vec<u8>>>,
}

impl Victim {
    fn new() -> Self {
        let mut victim = Self { root: hodei_damage::scratch(), older: BTreeMap::new() };
        let dir = DataDir::open(victim.root.path()).unwrap();
        let founded = prepare::found_cluster(&dir).unwrap();
        // Of an id before a replacement.
        let authority = Credentials::load(&dir, &founded, None).unwrap().ca;
        // Whose log it is counts if there is one.
        dir.write("wal/mark", b"", durable::PUBLIC).unwrap();
        let now = |name: &str| fs::read(dir.join(name)).unwrap();
        let mut older = |name: &'static str, content: Vec<u8>| victim.older.entry(name).or_default().push(content);
        let (key, cert) = (now("pki/node.key"), now("pki/node.pem"));
        let others = generate_key().unwrap();
        let certificate = authority.issue(credentials::node_subject(founded.cluster_id, 9), &others).unwrap();
        dir.write("pki/node.key", others.serialize_pem().as_bytes(), durable::SECRET).unwrap();
        dir.write("pki/node.pem", certificate.as_bytes(), durable::PUBLIC).unwrap();
        let replaced = Identity { node_id: 9, founder: None, ..founded.clone() };
        dir.write_identity(&replaced).unwrap();
        log_owner::record(&dir, &replaced).unwrap();
        older("wal/owner.toml", now("wal/owner.toml"));
        older("log-owner.toml", now("log-owner.toml"));
        log_owner::record(&dir, &founded).unwrap();
        older("pki/node.key", now("pki/node.key"));
        older("pki/node.pem", now("pki/node.pem"));
        older("identity.toml", now("identity.toml"));
        // Of an earlier start, before the certificate was renewed.
        older("pki/node.pem", cert);
        fs::write(dir.join("pki/node.key"), key).unwrap();
        let key = KeyPair::from_pem(&dir.read("pki/node.key").unwrap().unwrap()).unwrap();
        let renewed = authority.issue(credentials::node_subject(founded.cluster_id, 1), &key).unwrap();
        dir.write("pki/node.pem", renewed.as_bytes(), durable::PUBLIC).unwrap();
        for start in 0..3 {
            let founder = founded.founder.clone().filter(|_| start == 0);
            let log_begun = start > 0;
            dir.write_identity(&Identity { start_counter: start, log_begun, founder, ..founded.clone() }).unwrap();
            if start < 2 {
                older("identity.toml", now("identity.toml"));
            }
        }
        let mut book = AddressBook::default();
        for start in 0..3 {
            book.learn(2, &format!("10.0.0.2:{}", 7000 + start), start);
            book.learn(3, "10.0.0.3:7000", 1);
            dir.write_toml("peers.toml", &book).unwrap();
            if start < 2 {
                older("peers.toml", now("peers.toml"));
            }
        }
        let note: toml::Table =
            toml::from_str("authority = \"abc\"\nnonce = \"aaaabbbbccccddddeeeeffff22\"\n").unwrap();
        dir.write_toml("pki/enrolment.toml", &note).unwrap();
        dir.write("pki/replacement.key", others.serialize_pem().as_bytes(), durable::SECRET).unwrap();
        let note: toml::Table = toml::from_str("nonce = \"aaaabbbbccccddddeeeeffff22\"\nwhy = \"lost\"\n").unwrap();
        dir.write_toml("pki/replacement.toml", &note).unwrap();
        older("pki/replacement.toml", now("pki/replacement.toml"));
        let certificate = authority.issue(credentials::node_subject(founded.cluster_id, 4), &others).unwrap();
        let answer =
            format!("{note}[answer]\nnode_id = 4\ncertificate_pem = '''{certificate}'''\n[answer.members.members]\n");
        dir.write_toml("pki/replacement.toml", &toml::from_str::<toml::Table>(&answer).unwrap()).unwrap();
        victim
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }
}

/// Opens everything, as the node and the administrator's command line do.
fn open(root: &Path) -> Result<LoadedFiles, Failure> {
    let dir = DataDir::open(root)?;
    let identity = dir.identity()?.ok_or_else(|| Failure::other("not prepared"))?;
    let credentials = Credentials::load(&dir, &identity, None)?;
    credentials.client_config().map_err(|error| Failure::other(error.to_string()))?;
    log_owner::check(&dir, &identity).map_err(Failure::other)?;
    replacement::tests::check_left(&dir)?;
    let missing = || Failure::other("a file is missing");
    let certificates = |name: &str| -> Result<_, Failure> {
        let pem = dir.read(name)?.ok_or_else(missing)?;
        tls::certificates("certificate", pem.as_bytes()).map_err(|error| Failure::other(error.to_string()))
    };
    let key = |pem: String| {
        let key = KeyPair::from_pem(&pem).map_err(|error| Failure::other(error.to_string()))?;
        Ok::<_, Failure>(hodei_common::request::key_hash(&key))
    };
    let notes = ["pki/enrolment.toml", "pki/replacement.toml"].map(|name| Ok((name, dir.read_toml(name)?)));
    let admin = hodei_client::pki::user_files::read_files(&root.join(ADMIN))?;
    let tls_error = |error: tls::PemError| Failure::other(error.to_string());
    let mut admins = tls::certificates("ca.pem", &admin.ca).map_err(tls_error)?;
    // Whether the authority stands behind it makes no difference: nodes have it.
    admins.extend(tls::certificates("cert.pem", &admin.cert).map_err(tls_error)?.into_iter().take(1));
    let authority_key = tls::private_key(credentials.ca.key_pem().as_bytes()).map_err(tls_error)?;
    Ok(LoadedFiles {
        book: dir.read_toml("peers.toml")?.unwrap_or_default(),
        authority: (credentials.ca.der().to_vec(), authority_key.secret_der().to_vec()),
        own: (certificates("pki/node.pem")?, credentials.key_hash),
        secrets: *credentials.key_ring.first_key(),
        notes: notes.into_iter().collect::<Result<_, Failure>>()?,
        replacement_key: dir.read("pki/replacement.key")?.map(key).transpose()?,
        admin: admins,
        admin_key: tls::private_key(&admin.key).map_err(tls_error)?.secret_der().to_vec(),
        identity,
    })
}

/// What comes of it that the node has `found` instead of `intact`, and nothing was refused.
fn compare(intact: &LoadedFiles, found: &LoadedFiles, case: &Case) -> Verdict {
    if found == intact {
        return Verdict::Harmless;
    }
    match case.how {
        STALE => stale(intact, found),
        MISSING | FOREIGN => replaced(intact, found),
        _ => Verdict::Silent("something else was read".to_owned()),
    }
}

/// What becomes of a file that is missing or another node's, and was taken.
fn replaced(intact: &LoadedFiles, found: &LoadedFiles) -> Verdict {
    let (mut like, mut verdict) = (found.clone(), Verdict::Repaired);
    // The state says where the others are; an attempt that is not known is made again.
    like.book = intact.book.clone();
    like.notes.clone_from(&intact.notes);
    like.replacement_key = intact.replacement_key;
    if found.secrets != intact.secrets {
        // The state names the key of each secret: `app::open`.
        let key_ring = |key: [u8; 32]| KeyRing::new(intact.identity.cluster_id, key.into());
        let state = secrets::tests::with_secret(&key_ring(intact.secrets));
        if key_ring(found.secrets).has_keys_for(&state) {
            return Verdict::Silent("another secrets key".to_owned());
        }
        (like.secrets, verdict) = (intact.secrets, Verdict::Refused);
    }
    if (&found.admin, &found.admin_key) != (&intact.admin, &intact.admin_key) {
        // The administrator's command line cannot connect: of authority, certificate and key one is another's.
        let whole = found.admin[0] != intact.admin[0] && found.admin_key != intact.admin_key;
        if whole {
            return Verdict::Silent("another administrator".to_owned());
        }
        (like.admin, like.admin_key, verdict) = (intact.admin.clone(), intact.admin_key.clone(), Verdict::Refused);
    }
    if like == *intact { verdict } else { Verdict::Silent("another node's file counts".to_owned()) }
}

/// What another node has in place of a file.
fn foreign(other: &Victim, name: &str) -> Vec<u8> {
    match name {
        // Of the same cluster: with the addresses of its other members.
        "peers.toml" => {
            let mut book = AddressBook::default();
            book.learn(1, "10.0.0.1:7000", 4);
            book.learn(3, "10.0.0.3:7000", 1);
            seal::seal(toml::to_string(&book).unwrap().as_bytes())
        }
        "pki/enrolment.toml" => seal::seal(b"authority = \"abc\"\nnonce = \"ddddbbbbccccddddeeeeffff22\"\n"),
        _ => fs::read(other.path(name)).unwrap(),
    }
}

fn judge(victim: &Victim, intact: &LoadedFiles, case: &Case) -> Verdict {
    match open(victim.root.path()) {
        Ok(found) => compare(intact, &found, case),
        Err(failure) if failure.message.contains(victim.root.path().to_str().unwrap()) => Verdict::Refused,
        Err(failure) => Verdict::Silent(format!("no file is named: {failure}")),
    }
}

/// A directory whose log has begun.
struct StartedReplica {
    root: tempfile::TempDir,
    identity: Identity,
}

impl StartedReplica {
    async fn new() -> Self {
        let root = hodei_damage::scratch();
        let dir = DataDir::open(root.path()).unwrap();
        let identity = prepare::found_cluster(&dir).unwrap();
        let mut begun = Self { root, identity };
        // A mount that is new.
        fs::create_dir_all(dir.join("wal/lost+found")).unwrap();
        drop(dir);
        begun.start(begun.root.path().to_owned()).await.unwrap();
        begun.identity.log_begun = true;
        begun
    }

    /// Starts the replica in `root` and stops it once it has promised something.
    async fn start(&mut self, root: PathBuf) -> Result<(), OpenError> {
        let dir = DataDir::open(&root)?;
        let tls = Credentials::load(&dir, &self.identity, None)?.client_config().unwrap();
        let (_keep, tls) = watch::channel(Arc::new(tls));
        let opened = replica::open(
            &config::Raft::default(),
            &dir,
            &mut self.identity,
            hodei_raft::FoundingId::default(),
            tls,
            &hodei_raft::start,
        )
        .await;
        let (_, handle) = opened?;
        handle.initialize().await.unwrap();
        handle.shutdown().await;
        Ok(())
    }

    async fn judge(&mut self, how: &str, foreign: &Path) -> Verdict {
        let root = hodei_damage::scratch();
        copy_dir(self.root.path(), root.path());
        harm_dir(how, &root.path().join("wal"), foreign);
        match self.start(root.path().to_owned()).await {
            Err(OpenError::Lost(why)) if why.contains(root.path().to_str().unwrap()) => Verdict::Refused,
            other => Verdict::Silent(format!("{other:?}")),
        }
    }
}

/// What becomes of an older copy that was taken.
fn stale(intact: &LoadedFiles, found: &LoadedFiles) -> Verdict {
    let mut like = found.clone();
    if found.identity != intact.identity {
        let mut identity = found.identity.clone();
        identity.count_start(intact.identity.start_counter);
        if identity.start_counter <= intact.identity.start_counter {
            return Verdict::Silent("a start that was counted before".to_owned());
        }
        // Noted when the log is open; and a cluster that is founded answers that it is.
        (identity.log_begun, identity.founder) = (true, None);
        identity.start_counter = intact.identity.start_counter;
        like.identity = identity;
    }
    // What the others say of themselves.
    for (node, address, start) in intact.book.entries() {
        like.book.learn(node, address, start);
    }
    // Of the same key and id, and not yet due.
    like.own.0.clone_from(&intact.own.0);
    let note = "pki/replacement.toml";
    let nonce = |served: &LoadedFiles| served.notes[note].as_ref().and_then(|note| note.get("nonce").cloned());
    if nonce(found) == nonce(intact) {
        like.notes.insert(note, intact.notes[note].clone());
    }
    if like == *intact { Verdict::Repaired } else { Verdict::Silent("an older copy counts".to_owned()) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_is_repaired_or_refused() {
    let (victim, other) = (Victim::new(), Victim::new());
    let intact = open(victim.root.path()).unwrap();
    let named: Vec<&'static Row> = hodei_damage::FILES
        .iter()
        .filter(|row| row.of == Of::Node && row.shown == hodei_damage::Shown::By("node/server/tests/inside/damage.rs"))
        .collect();
    let mut matrix = Matrix::new("node/server/tests/inside/damage.rs");
    for name in named.iter().map(|row| row.path) {
        let (path, row) = (victim.path(name), row(Of::Node, name).unwrap());
        let content = fs::read(&path).unwrap();
        let older = victim.older.get(name).cloned().unwrap_or_default();
        let foreign = [foreign(&other, name)];
        for case in cases(&content, &older, 7).chain(whole(&content, &foreign)) {
            case.put(&path);
            matrix.count(row, &case, judge(&victim, &intact, &case));
            fs::write(&path, &content).unwrap();
        }
    }
    let (path, kept) = (victim.path("pki"), hodei_damage::scratch());
    copy_dir(&path, kept.path());
    for how in WHOLE {
        harm_dir(how, &path, &other.path("pki"));
        let case = Case { how, at: 0, bytes: Vec::new() };
        matrix.count(directory(Of::Node, "pki").unwrap(), &case, judge(&victim, &intact, &case));
        harm_dir(FOREIGN, &path, kept.path());
    }
    let (mut begun, other) = (StartedReplica::new().await, StartedReplica::new().await);
    for how in WHOLE {
        let case = Case { how, at: 0, bytes: Vec::new() };
        let verdict = begun.judge(how, &other.root.path().join("wal")).await;
        matrix.count(directory(Of::Node, "wal").unwrap(), &case, verdict);
    }
    matrix.finish(Of::Node);
}

/// Versions without `log_owner` wrote neither of its files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_names_nobody_is_taken_once() {
    let mut begun = StartedReplica::new().await;
    let root = begun.root.path().to_owned();
    let names = ["wal/owner.toml", "log-owner.toml"].map(|name| root.join(name));
    names.iter().for_each(|name| fs::remove_file(name).unwrap());
    begun.start(root.clone()).await.unwrap();
    assert!(names.iter().all(|name| name.exists()));
    fs::remove_file(&names[0]).unwrap();
    let refused = begun.start(root).await.unwrap_err();
    assert!(matches!(refused, OpenError::Lost(why) if why.contains("owner.toml is missing")));
}
