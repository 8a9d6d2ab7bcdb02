//! Secrets for some users.

use hodei_state::{
    access::CONFINEMENT_LEVEL,
    command::{AccessCommand, Command, LinkSecret, NodeHello, PutSecret, SubmitWithOptions, UsersChange},
    extensions::Extensions,
    ids::{Caller, JobId, Role, SecretId, UserId},
    outcome::{Outcome, Refusal},
    score::Choice,
    secret::{ADMINISTRATORS, ADMINISTRATORS_LEVEL},
    service::Service,
    spec::{Extras, JobSpec, SecretRef},
};

use super::{
    ADMIN, ANA, ANA_ID, BOB, BOB_ID, NODE, array, cancel, denial, enrol, invite, outcome, plain, start, submission,
    submit, team,
};
use crate::world::World;

fn put(id: u128, name: &str, users: Option<&[UserId]>) -> Command {
    let put = PutSecret { secret: SecretId(id), name: name.to_owned(), key: [1; 8], sealed: vec![1; 40] };
    match users {
        None => Command::PutSecret(Box::new(put)),
        Some(users) => {
            AccessCommand::PutRestrictedSecret { put, users: users.to_vec(), extensions: Extensions::default() }.into()
        }
    }
}

fn change(change: UsersChange) -> Command {
    AccessCommand::SetSecretUsers { name: "db".to_owned(), change, extensions: Extensions::default() }.into()
}

fn with(extras: Extras) -> JobSpec {
    JobSpec { extras: Some(Box::new(extras)), ..plain() }
}

fn with_secret() -> JobSpec {
    with(Extras { secrets: vec![SecretRef { name: "db".to_owned(), env: None }], ..Extras::default() })
}

#[test]
fn no_command_brings_a_secret_to_another_user() {
    // With the shared rights of this level, only the secret keeps Bob from Ana's jobs.
    let mut world = team_at(CONFINEMENT_LEVEL - 1);
    world.apply(ADMIN, put(1, "db", None));
    world.apply(ADMIN, change(UsersChange::Only(vec![ANA_ID])));
    world.apply(ANA, submit(submission(1, with_secret())));
    world.apply(ANA, cancel(1));
    for (user, job) in [(ANA, 2), (BOB, 3)] {
        world.apply(user, submit(SubmitWithOptions { hold: true, ..submission(job, plain()) }));
    }
    let new_jobs = [
        Command::SubmitJob(Box::new(submission(9, with_secret()).job)),
        submit(SubmitWithOptions { hold: true, ..submission(9, with_secret()) }),
        array(9, with_secret()),
        Command::RetryJob { job: JobId(9), of: JobId(1) },
        start(1, None),
    ];
    let refused = Some("bob may not use the secret db".to_owned());
    for command in &new_jobs {
        assert!(matches!(outcome(&world, ANA, command), Outcome::Submitted { .. }), "{command:?}");
        assert_eq!(denial(&world, BOB, command), refused, "{command:?}");
        assert!(denial(&world, ADMIN, command).is_some(), "{command:?}");
    }
    // A new spec for a held job needs the rights of its owner and of its author.
    assert!(matches!(outcome(&world, ANA, &start(2, Some(with_secret()))), Outcome::Submitted { .. }));
    assert_eq!(denial(&world, BOB, &start(2, Some(with_secret()))), refused);
    assert_eq!(denial(&world, ANA, &start(3, Some(with_secret()))), refused);
}

fn team_at(level: u32) -> World {
    let mut world = World::at_level(level, []);
    for (token, name) in [(0xa0, "ana"), (0xb0, "bob")] {
        world.apply(ADMIN, invite(token, name));
        world.apply(NODE, enrol(token));
    }
    world
}

#[test]
fn a_new_secret_is_for_the_administrators() {
    let link = |users| {
        let (source, reference) = ("vault".to_owned(), "kv/db#key".to_owned());
        let link = LinkSecret {
            secret: SecretId(1),
            name: "db".to_owned(),
            source,
            reference,
            users,
            extensions: Extensions::default(),
        };
        Command::LinkSecret(Box::new(link))
    };
    let later_admin = Caller::Admin(UserId(0xc0));

    for (command, expected) in [
        (put(1, "db", None), [true, true, false, false]),
        (link(None), [true, true, false, false]),
        (put(1, "db", Some(&[ANA_ID])), [true, true, true, false]),
        (link(Some(vec![ANA_ID])), [true, true, true, false]),
        (put(1, "db", Some(&[])), [false; 4]),
    ] {
        let mut world = team_at(ADMINISTRATORS_LEVEL);
        world.apply(ADMIN, command.clone());
        world.create_token(0xc0, Role::Admin, None);
        world.use_token_as(0xc0, Role::Admin, 0xc0);

        let is_allowed = |user| world.state.check_secret_users(&with_secret(), &[], user).is_ok();
        assert_eq!([ADMIN, later_admin, ANA, BOB].map(is_allowed), expected, "{command:?}");
    }
}

#[test]
fn a_secret_from_before_the_upgrade_stays_for_everybody() {
    let mut world = team_at(ADMINISTRATORS_LEVEL - 1);
    world.apply(ADMIN, put(1, "db", None));

    let (address, version) = ("a:1".to_owned(), String::new());
    let hello = NodeHello { node: 1, address, start_counter: 9, version, feature_level: ADMINISTRATORS_LEVEL };
    world.apply(NODE, Command::NodeHello(hello));
    world.apply(ADMIN, Command::SetFeatureLevel { level: ADMINISTRATORS_LEVEL });
    world.apply(ADMIN, put(2, "db", None));
    assert_eq!(world.state.secret_users("db"), None);
}

#[test]
fn only_an_older_cluster_refuses_the_images_of_a_restricted_registry() {
    let image = "example.com:5000/app".to_owned();
    let services =
        vec![Service { name: "db".to_owned(), image: image.clone(), port: 1, memory_mb: 64, ..Service::default() }];
    let extensions = Extensions::default().with(SubmitWithOptions::SERVICES, &services);
    let with_service = submit(SubmitWithOptions { extensions, ..submission(1, plain()) });
    let with_image = submit(submission(1, with(Extras { image: Some(image), ..Extras::default() })));

    for (level, is_refused) in [(ADMINISTRATORS_LEVEL - 1, true), (ADMINISTRATORS_LEVEL, false)] {
        let mut world = team_at(level);
        world.apply(ADMIN, put(1, "registry/example.com_5000", Some(&[ANA_ID])));
        for job in [&with_image, &with_service] {
            assert_eq!(denial(&world, ANA, job), None);
            assert_eq!(denial(&world, BOB, job).is_some(), is_refused, "level {level}");
        }
    }
}

#[test]
fn only_an_explicit_command_opens_a_secret_to_everybody() {
    let mut world = team_at(ADMINISTRATORS_LEVEL);
    let mut users_after = |command: Command| {
        world.apply(ADMIN, command);
        world.state.secret_users("db").map(<[UserId]>::to_vec)
    };
    assert_eq!(users_after(put(1, "db", Some(&[BOB_ID, ANA_ID, BOB_ID]))), Some(vec![ADMINISTRATORS, ANA_ID, BOB_ID]));
    assert_eq!(users_after(change(UsersChange::Deny(vec![BOB_ID, ADMINISTRATORS]))), Some(vec![ANA_ID]));
    assert_eq!(users_after(put(1, "db", Some(&[BOB_ID, ANA_ID, BOB_ID]))), Some(vec![ANA_ID]), "a repetition");
    assert_eq!(users_after(put(2, "db", None)), Some(vec![ANA_ID]));
    assert_eq!(users_after(change(UsersChange::Deny(vec![ANA_ID]))), Some(vec![]));
    assert_eq!(users_after(change(UsersChange::Allow(vec![BOB_ID]))), Some(vec![BOB_ID]));
    assert_eq!(users_after(change(UsersChange::Everybody)), None);
    assert_eq!(users_after(change(UsersChange::Only(vec![ANA_ID]))), Some(vec![ANA_ID]));
    assert_eq!(users_after(put(5, "db", Some(&[BOB_ID]))), Some(vec![ANA_ID, BOB_ID]));
    assert_eq!(
        users_after(change(UsersChange::Allow(vec![ADMINISTRATORS]))),
        Some(vec![ADMINISTRATORS, ANA_ID, BOB_ID])
    );
    assert_eq!(users_after(Command::RemoveSecret { secret: SecretId(5) }), None);

    world.apply(ADMIN, put(3, "db", None));
    world.apply(ADMIN, change(UsersChange::Everybody));
    for of_open_secret in [UsersChange::Allow(vec![ANA_ID]), UsersChange::Deny(vec![ANA_ID])] {
        assert!(matches!(outcome(&world, ADMIN, &change(of_open_secret)), Outcome::Refused(Refusal::Invalid { .. })));
    }
    let unknown = outcome(&world, ADMIN, &put(4, "db", Some(&[ANA_ID, UserId(7)])));
    assert_eq!(unknown, Outcome::Refused(Refusal::UnknownUser { user: UserId(7) }));
}

#[test]
fn an_attempt_of_a_user_who_was_denied_or_revoked_meanwhile_gets_no_secret() {
    for meanwhile in [
        change(UsersChange::Deny(vec![BOB_ID])),
        Command::RevokeUser { user: BOB_ID, extensions: Extensions::default() },
    ] {
        let mut world = team();
        world.apply(ADMIN, put(1, "db", Some(&[ANA_ID, BOB_ID])));
        for (user, job) in [(ANA, 1), (BOB, 2)] {
            world.apply(user, submit(submission(job, with_secret())));
        }
        world.apply(ADMIN, meanwhile);
        world.apply(ADMIN, start(2, None));
        let on = world.state.workers().next().unwrap().session_ref();
        for job in [1, 2].map(JobId) {
            world.apply(NODE, Command::Assign { job, attempt: 1, on, heartbeat: 1, choice: Choice::default() });
        }
        assert_eq!(world.state.secret_uses().map(|used| used.owner).collect::<Vec<_>>(), [ANA]);
    }
}

#[test]
fn an_attempt_of_a_revoked_user_gets_not_even_a_secret_for_everybody() {
    let mut world = team();
    world.apply(ADMIN, put(1, "db", None));
    world.apply(ADMIN, change(UsersChange::Everybody));
    for (user, job) in [(ANA, 1), (BOB, 2)] {
        world.apply(user, submit(submission(job, with_secret())));
    }
    world.apply(ADMIN, Command::RevokeUser { user: BOB_ID, extensions: Extensions::default() });
    world.apply(ADMIN, start(2, None));
    let on = world.state.workers().next().unwrap().session_ref();
    for job in [1, 2].map(JobId) {
        world.apply(NODE, Command::Assign { job, attempt: 1, on, heartbeat: 1, choice: Choice::default() });
    }
    assert_eq!(world.state.secret_uses().map(|used| used.owner).collect::<Vec<_>>(), [ANA]);
    assert!(world.state.check_secret_recipient(&with_secret(), BOB).is_err());
    assert!(world.state.check_secret_recipient(&plain(), BOB).is_ok(), "other jobs continue");
    assert!(world.state.check_secret_users(&with_secret(), &[], BOB).is_ok(), "others still run the user's templates");
}

#[test]
fn the_secret_of_a_node_s_first_provider_is_for_no_job() {
    let mut world = team();
    world.apply(NODE, put(1, "db", None));
    for user in [ANA, ADMIN] {
        assert!(denial(&world, user, &submit(submission(1, with_secret()))).is_some());
    }
    world.apply(ADMIN, change(UsersChange::Everybody));
    world.apply(NODE, put(1, "db", None));
    assert_eq!(world.state.secret_users("db"), None, "a repetition changes nothing");
}
