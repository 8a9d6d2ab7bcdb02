use super::{
    cleanup::{DirectoryOptions, Registration, Scope},
    environment::{Support, prepare},
    session::{InvalidRequest, MAX_INPUT_BYTES},
    *,
};
use crate::slurm::protocol::{
    CHUNK_BYTES, Job, Machine, MpiOrder,
    MpiReport::{self, Aborted, Arrived, Disconnected, Finalized, Initialized, Published},
    Program,
};

const PMI_HANDSHAKE: &[u8] = b"cmd=initack pmiid=1\n";
const NAMESPACE: &[u8] = b"\0\0\0\x17hodei.0000000000000000\0";
const ONE: &[u8] = &[0, 0, 0, 1];

/// Tasks 0 and 1 run on the first machine, and task 2 on the second.
fn layout(own_machine: usize) -> Layout {
    Layout { id: 0, machine_of: vec![0, 0, 1], hostnames: vec!["n1".into(), "n2".into()], own_machine }
}

/// Sends a request byte by byte, and returns its answer.
fn ask(session: &mut Session<'_>, request: &[u8], shared: &Store) -> session::Answer {
    for byte in request {
        assert_eq!(session.answer_next(shared), Ok(None));
        session.input.extend_from_slice(&[*byte]);
    }
    session.answer_next(shared).unwrap().unwrap()
}

fn pmix_handshake(task: u8) -> Vec<u8> {
    let body = [NAMESPACE, &[0, 0, 0, task]].concat();
    [&[255; 8][..], &(body.len() as u32).to_ne_bytes(), &[0; 4], &body].concat()
}

fn pmix_request(command: u8, arguments: &[&[u8]]) -> Vec<u8> {
    let body = [ONE, &[command], &arguments.concat()].concat();
    [&[0; 8][..], &(body.len() as u32).to_be_bytes(), &[0; 4], &body].concat()
}

fn pmix_size(size: u8) -> [u8; 10] {
    [0, 15, 0, 0, 0, 0, 0, 0, 0, size]
}

#[test]
fn pmi_tells_a_task_its_rank_and_rejects_spawning() {
    let requests = "cmd=initack pmiid=1\ncmd=get key=PMI_process_mapping\ncmd=put key=a value=b=c\ncmd=get key=a\n\
        mcmd=spawn\ntotspawns=2\nspawnssofar=1\nendcmd\nmcmd=spawn\ntotspawns=2\nspawnssofar=2\nendcmd\ncmd=finalize\n";
    let replies = "cmd=initack\ncmd=set size=3\ncmd=set rank=1\ncmd=set debug=0\n\
        cmd=get_result rc=0 value=(vector,(0,1,2),(1,1,1))\ncmd=put_result rc=0\ncmd=get_result rc=0 value=b=c\n\
        cmd=spawn_result rc=-1 msg=not_supported_by_srun\ncmd=finalize_ack rc=0\n";
    assert_eq!(String::from_utf8(replay(requests.as_bytes())).unwrap(), replies);
}

#[test]
fn the_mapping_is_compressed_and_omitted_if_too_long() {
    assert_eq!(pmi::process_mapping(&[0, 0, 1, 1, 2]).unwrap(), "(vector,(0,2,2),(2,1,1))");
    assert_eq!(pmi::process_mapping(&[0, 1, 2, 0, 1]).unwrap(), "(vector,(0,3,1),(0,2,1))");
    assert_eq!(pmi::process_mapping(&[0, 1].repeat(200)), None);
}

#[test]
fn a_program_does_not_see_the_values_of_its_predecessor() {
    let layout = layout(0);
    let mut shared = Store::default();
    shared.put("a", b"old");

    let mut session = Session::new(&layout);
    ask(&mut session, PMI_HANDSHAKE, &shared);
    assert_eq!(ask(&mut session, b"cmd=get key=a\n", &shared).reply, b"cmd=get_result rc=-1 msg=unknown_key\n");
}

#[test]
fn pmix_gives_each_machine_the_buffer_of_its_scope() {
    let layouts = [layout(0), layout(1)];
    let mut shared = Store::default();
    let mut writer = Session::new(&layouts[0]);
    ask(&mut writer, &pmix_handshake(1), &shared);
    let buffers: [&[u8]; 12] =
        [ONE, &[1], ONE, &[1], &pmix_size(4), b"near", ONE, &[2], ONE, &[1], &pmix_size(3), b"far"];
    ask(&mut writer, &pmix_request(2, &buffers), &shared);
    shared.merge(&writer.published.encode());

    for (machine, task, expected) in [(0, 0, "near"), (1, 2, "far")] {
        let mut reader = Session::new(&layouts[machine]);
        ask(&mut reader, &pmix_handshake(task), &shared);
        reader.has_passed_barrier = true;
        let answer = ask(&mut reader, &pmix_request(4, &[ONE, NAMESPACE, ONE, ONE]), &shared);
        assert!(answer.reply.ends_with(expected.as_bytes()), "{answer:?}");
    }
}

#[test]
fn only_a_fence_of_all_tasks_is_a_barrier() {
    let layout = layout(0);
    let mut session = Session::new(&layout);
    ask(&mut session, &pmix_handshake(1), &Store::default());

    for (count, first, status, report) in [(1, u32::MAX - 1, 0, Some(Arrived)), (1, 1, 0, None), (2, 0, -47, None)] {
        let request = pmix_request(3, &[ONE, &pmix_size(count), &[0, 0, 0, count], NAMESPACE, &first.to_be_bytes()]);
        let answer = ask(&mut session, &request, &Store::default());
        assert!(answer.reply.ends_with(&i32::to_be_bytes(status)));
        assert_eq!(answer.report, report);
    }
}

/// A directive of PMIx without flags. `value` begins with its type.
fn pmix_directive(key: &str, value: &[u8]) -> Vec<u8> {
    [&(key.len() as u32 + 1).to_be_bytes(), key.as_bytes(), &[0; 5], value].concat()
}

#[test]
fn job_control_registers_files_and_supports_nothing_else() {
    let layout = layout(0);
    let mut session = Session::new(&layout);
    ask(&mut session, &pmix_handshake(1), &Store::default());
    let mut control = |target: Option<u32>, directives: &[Vec<u8>]| {
        let targets = match target {
            Some(task) => [ONE, &pmix_size(1), ONE, NAMESPACE, &task.to_be_bytes()].concat(),
            None => [ONE, &pmix_size(0)].concat(),
        };
        let count = directives.len() as u8;
        let request = pmix_request(18, &[&targets, ONE, &pmix_size(count), &[0, 0, 0, count], &directives.concat()]);
        let reply = ask(&mut session, &request, &Store::default()).reply;
        (i32::from_be_bytes(*reply.last_chunk().unwrap()), session.registration.take())
    };

    let directives = [
        pmix_directive("pmix.reg.cleanup", b"\0\x03\0\0\0\x06/a,/b\0"),
        pmix_directive("pmix.reg.cleanupdir", b"\0\x03\0\0\0\x03/c\0"),
        pmix_directive("pmix.clnup.recurse", &[0, 1, 1]),
        pmix_directive("pmix.clnup.lvtop", &[0, 1, 0]),
    ];
    for (target, scope) in [(Some(1), Scope::Program), (Some(u32::MAX - 1), Scope::Step), (None, Scope::Step)] {
        let expected = Registration {
            scope,
            files: vec!["/a".into(), "/b".into()],
            directories: vec!["/c".into()],
            options: DirectoryOptions { is_recursive: true, ..DirectoryOptions::default() },
            ignored: Vec::new(),
        };
        assert_eq!(control(target, &directives), (0, Some(expected)));
    }

    assert_eq!(control(None, &[pmix_directive("pmix.jctrl.kill", &[0, 1, 1])]), (-47, None));
}

#[test]
fn foreign_truncated_and_oversized_requests_are_invalid() {
    let put = format!("cmd=put key=a value={}\n", "x".repeat(1024));
    let inputs = [
        b"cmd=barrier_in\n".to_vec(),
        b"cmd=initack pmiid=2\n".to_vec(),
        [PMI_HANDSHAKE, &vec![b'x'; MAX_INPUT_BYTES + 1]].concat(),
        [PMI_HANDSHAKE, put.repeat(1024).as_bytes()].concat(),
        pmix_handshake(2),
        vec![255; 16],
        [pmix_handshake(0), pmix_request(2, &[ONE, &[1], ONE, &[1], &pmix_size(9), b"short"])].concat(),
    ];

    let layout = layout(0);
    for (index, input) in inputs.iter().enumerate() {
        let mut session = Session::new(&layout);
        session.input.extend_from_slice(input);
        let mut answers = std::iter::from_fn(|| session.answer_next(&Store::default()).transpose());
        assert!(answers.any(|answer| answer == Err(InvalidRequest)), "input {index}");
    }
}

#[test]
fn a_barrier_carries_interleaved_data_in_bounded_frames() {
    let mut world = World::new(2);
    for (task, report) in
        [(0, Initialized), (1, Initialized), (0, Published), (1, Published), (0, Published), (0, Arrived)]
    {
        assert_eq!(world.handle(task, report, &vec![task as u8; CHUNK_BYTES]), None);
    }

    let Some(Decision::Release(mut orders)) = world.handle(1, Arrived, &[]) else { panic!("no release") };
    assert_eq!(orders.pop(), Some(MpiOrder::ReleaseFirst.into()));
    let chunks: Vec<_> = orders.iter().map(|order| (order.data[0], order.data.len())).collect();
    assert_eq!(chunks, [(0, CHUNK_BYTES), (0, CHUNK_BYTES), (1, CHUNK_BYTES)]);

    assert_eq!(world.handle(1, Arrived, &[]), None);
    assert_eq!(world.handle(0, Arrived, &[]), Some(Decision::Release(vec![MpiOrder::Release.into()])));
    let excess = world.handle(0, Published, &vec![0; world::MAX_PUBLISHED_BYTES]);
    assert!(matches!(excess, Some(Decision::Break(_))));
}

/// The failures of a world of two tasks. `None` stands for a task's exit.
fn failures(history: &[(u64, Option<MpiReport>)]) -> String {
    let mut world = World::new(2);
    let mut failures = Vec::new();
    for &(task, report) in history {
        let decision = match report {
            Some(report) => world.handle(task, report, &[]),
            None => world.task_exited(task),
        };
        if let Some(Decision::Break(failure)) = decision {
            failures.push(format!("{} {}", failure.task, failure.reason));
        }
    }
    failures.join("; ")
}

#[test]
fn a_world_breaks_only_if_a_task_fails_the_others() {
    let init = (0, Some(Initialized));
    let finalize = (0, Some(Finalized));
    assert_eq!(failures(&[(0, None), (1, None)]), "");
    assert_eq!(failures(&[init, finalize, init, (1, None), finalize, (0, None)]), "");

    assert_eq!(failures(&[init, init]), "0 runs two MPI programs at once");
    assert_eq!(failures(&[init, (0, Some(Aborted(7))), (0, None)]), "0 has called MPI_Abort with code 7");
    assert_eq!(failures(&[init, (0, None)]), "0 has exited before MPI_Finalize");
    assert_eq!(failures(&[init, (0, Some(Disconnected))]), "0 has exited before MPI_Finalize");

    let awaited = "1 has exited while other tasks wait for it in MPI";
    assert_eq!(failures(&[init, (0, Some(Arrived)), (1, None)]), awaited);
    assert_eq!(failures(&[(1, None), init, (0, Some(Arrived)), init]), format!("{awaited}; {awaited}"));
}

#[test]
fn a_step_leaves_the_enclosing_world_and_cannot_use_mpi_beside_an_old_agent() {
    let machines = [true, false].map(|serves_mpi| Machine { serves_mpi, ..Machine::default() });
    let job = Job { machines: machines.into(), ..Job::default() };
    let names = |tasks| {
        let variables = ["PMIX_MCA_gds", "PMIX_NAMESPACE", "PMIX_RANK"].map(|name| (name.into(), "hodei.1".into()));
        let mut program = Program { variables: variables.into(), ..Program::default() };
        prepare(&mut program, &job, Support::of(&job, tasks));
        assert_eq!(program.mpi, None);
        Vec::from_iter(program.variables.into_iter().map(|(name, _)| name))
    };

    assert_eq!(names(1), ["PMIX_MCA_gds"]);
    assert_eq!(names(2), ["MPIR_CVAR_PMI_VERSION", "PMIX_MCA_gds", "PMIX_NAMESPACE", "PMI_FD"]);
}

#[test]
fn the_owner_of_a_connection_is_that_of_its_established_client_socket() {
    let table = "0: 0100007F:0050 0100007F:1000 01 00000000:00000000 00:00000000 00000000  1000  0 11
                 1: 0100007F:1000 0100007F:0050 01 00000000:00000000 00:00000000 00000000  1001  0 12
                 2: 0100007F:1001 0100007F:0050 05 00000000:00000000 03:00001757 00000000     0  0 0";
    assert_eq!(server::socket_owner(table, 0x1000, 0x50), Some(1001));
    assert_eq!(server::socket_owner(table, 0x1001, 0x50), None);
}
