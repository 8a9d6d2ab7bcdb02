//! The workers of users who may not use a registry's secret.

use hodei_state::{
    access::Rights,
    command::{AccessCommand, Command, PutPool, PutSecret, SubmitJob, SubmitWithOptions},
    extensions::Extensions,
    ids::{Caller, JobId, SecretId},
    service::{AnonymousPulls, Service},
    spec::{Body, Extras, JobSpec, defaults},
};

use crate::world::{ADMIN, ANA, BOB, TEAM, World};

/// A cluster with a pool of containers, in which only the administrators and Ana may use these registries.
fn with_registries(hosts: &[&str]) -> World {
    let mut world = World::with_users(Rights::Owners);
    world.make_workers(8);
    for (id, host) in (1..).zip(hosts) {
        let put = PutSecret { secret: SecretId(id), name: format!("registry/{host}"), key: [1; 8], sealed: vec![1] };
        let users = Vec::from_iter(ANA.user());
        world.apply(ADMIN, AccessCommand::PutRestrictedSecret { put, users, extensions: Extensions::default() }.into());
    }
    world
}

fn submit(world: &mut World, owner: Caller, job: JobId, image: &str, services: &[&str]) {
    let extras = Some(Box::new(Extras { image: Some(image.to_owned()), ..Extras::default() }));
    let spec =
        JobSpec { extras, lost_after_ms: defaults::LOST_AFTER_MS, body: Body::Inline(vec![1]), ..JobSpec::default() };
    let service = |(port, image): (u16, &&str)| Service {
        name: format!("db{port}"),
        image: (*image).to_owned(),
        port,
        memory_mb: 64,
        ..Service::default()
    };

    let mut extensions = Extensions::default().with(SubmitWithOptions::TEAM, &TEAM.to_owned());
    if !services.is_empty() {
        extensions = extensions.with(SubmitWithOptions::SERVICES, &(1..).zip(services).map(service).collect());
    }
    let job = SubmitJob { job, digest: [0; 32], idempotency_key: None, spec };
    let submission = SubmitWithOptions { job, pipeline: None, description: None, hold: false, extensions };
    world.apply(owner, Command::SubmitWithOptions(Box::new(submission)));
}

#[test]
fn each_image_whose_secret_the_owner_lacks_is_pulled_anonymously() {
    for (owner, image, services, expected) in [
        (ADMIN, "example.com/app", &[][..], 0),
        (ANA, "example.com/app", &["postgres"], 0),
        (BOB, "example.com/app", &[], 0b1),
        (BOB, "other.com/app", &[], 0),
        (BOB, "other.com/app", &["other.com/db", "postgres"], 0b100),
        (BOB, "index.docker.io/team/app", &[], 0b1),
        (BOB, "sha256:3f2a", &[], 0b1),
    ] {
        let mut world = with_registries(&["example.com", "docker.io"]);
        submit(&mut world, owner, JobId(1), image, services);
        assert_eq!(world.provision().0, 1, "{image}");

        let worker = world.state.provisioned_workers().next().unwrap();
        assert_eq!(world.state.containers(worker).anonymous, AnonymousPulls(expected), "{owner} {image} {services:?}");
    }
}

#[test]
fn a_user_without_the_secret_gets_no_worker_that_was_created_with_it() {
    let mut world = with_registries(&["example.com"]);
    let pool = PutPool { providers: vec!["docker".to_owned()], ..super::pool("builders".to_owned(), 8) };
    let extensions = Extensions::default().with(hodei_state::provider::Pool::TEAM, &TEAM.to_owned());
    world.apply(ADMIN, Command::PutPool(Box::new(PutPool { extensions, ..pool })));

    submit(&mut world, ANA, JobId(1), "example.com/app", &[]);
    assert_eq!(world.provision().0, 1);
    let worker = world.state.provisioned_workers().next().unwrap().id;
    world.enrol(worker.0, worker, super::ORDERED, true);
    world.hear();

    submit(&mut world, BOB, JobId(2), "example.com/app", &[]);
    submit(&mut world, ANA, JobId(3), "example.com/app", &[]);
    assert_eq!(world.schedule().iter().map(|attempt| attempt.job).collect::<Vec<_>>(), [JobId(1), JobId(3)]);
    assert_eq!(world.provision().0, 1, "Bob's job gets a worker of its own");
}
