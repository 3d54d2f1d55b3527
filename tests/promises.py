"""The tests of what the README promises. `bin/test` runs them even if they are slow."""

import pytest

PROMISES = {
    "etcdctl and the client libraries": ("interop/test_etcdctl.py", "interop/test_etcd_differential.py"),
    "libraries of etcd work with it unchanged": ("interop/test_grpc_against_etcd.py",),
    "starts three nodes, writes and reads a key": (
        "interop/test_pyzmq_links.py::test_commands_of_the_readme_run_the_shipped_cluster_file_on_pyzmq",
    ),
    "write keys and read their history": ("dashboard/test_smoke.py::test_user_changes_a_key_in_the_browser",),
    "four actors, each in its own process, under a supervisor": (
        "chaos/test_launch_cluster.py::test_start_elects_leader_and_prints_cluster",
        "chaos/test_survival.py::test_cluster_survives_death_of_every_kind_of_actor",
    ),
    "A write is acknowledged when a majority of the nodes has it": (
        "chaos/test_every_scenario.py::test_parallel_runs_of_the_command_find_no_fault",
    ),
    "repairs itself": (
        "interop/test_repair.py::test_damaged_member_returns_with_all_data[wipe-empty]",
        "interop/test_repair.py::test_damaged_member_returns_with_all_data[flip_in_the_store-store]",
    ),
    "certificates renew themselves": ("interop/test_secured_cluster.py::test_renewal_and_rotation_fail_no_request",),
    "restores a lost quorum": (
        "interop/test_recover.py::test_newest_of_two_survivors_continues_and_all_others_return",
    ),
    "that restores any second": (
        "interop/test_restore_from_backup.py::test_one_member_is_restored_to_a_time_and_the_others_join_it",
    ),
    "follows your running etcd": (
        "workshop/test_workshop.py::test_chapter_with_two_sites_shows_what_its_commands_print",
    ),
    "takes back a wrong deletion": ("ctl/test_history.py::test_undo_to_a_time_asks_and_spares_later_work",),
    "who loads the cluster": ("ctl/test_command_line.py::test_top_and_du_name_the_heaviest_prefix",),
    "what is wrong with it": ("ctl/test_doctor.py::test_lost_members_are_named_also_without_a_quorum",),
    "about 70 MiB of memory": (
        "unit/commands/test_launch_sharing.py::test_forked_actor_shares_memory_of_imported_modules",
    ),
    "`Start` starts the node again": ("unit/tools/test_demo_controls.py::test_stopped_member_can_start_again",),
    "has chapters of ten minutes": ("workshop/test_workshop.py::test_quick_chapters_show_what_their_commands_print",),
    "four programs to start from": ("interop/test_examples.py::test_feature_is_enabled_for_percentage_of_users",),
    "compiles the most used modules": (
        "unit/tools/test_compile.py::test_compiled_modules_are_used_unless_variable_is_set",
    ),
    "starts only this node": ("chaos/test_launch_cluster.py::test_nodes_with_separate_launchers_form_a_cluster",),
    "`ETCD_*` variables or configuration file": (
        "interop/test_actd_process.py::test_node_configured_by_variables_notifies_systemd",
        "interop/test_actd_process.py::test_node_configured_by_file_ignores_flags",
    ),
    "three commands make a cluster with mutual TLS and users": (
        "interop/test_secured_cluster.py::test_root_and_a_restricted_user_work_with_etcdctl_and_their_variables",
    ),
    "curl http://127.0.0.1:2379/health": ("interop/test_http_pages.py::test_pages_of_node_with_quorum_report_health",),
    "from actd import Client": ("unit/actd/test_surface.py::test_example_in_readme_runs",),
    "continues at another node if one fails": ("chaos/test_watch_survival.py",),
    "the same methods for asyncio": ("unit/actd/test_surface.py::test_both_clients_have_the_same_methods",),
    "locks, elections and queues": (
        "interop/test_client_recipes.py::test_lock_has_one_holder_and_increasing_tokens[zmq]",
        "interop/test_client_recipes.py::test_observer_gets_all_leaders_and_values_in_order[zmq]",
        "interop/test_client_recipes.py::test_queue_gives_each_element_to_one_consumer_in_order[zmq]",
    ),
    "builds two packages": ("packages/test_packages.py::test_installed_client_uses_installed_server",),
    "Its extras are": ("packages/test_packages.py::test_missing_extra_is_named",),
    "live settings": ("unit/actd/test_settings_source.py::test_code_of_the_page_runs",),
    "pytest fixtures": (
        "packages/test_packages.py::test_unused_fixtures_import_nothing_and_failed_test_shows_the_log",
    ),
    "systemd, containers and Kubernetes": ("unit/config/test_deploy.py",),
    "All services of etcd's v3 API": (
        "interop/test_response_fields.py::test_responses_have_the_message_fields_of_etcd",
    ),
    "over JSON below": ("interop/test_json_against_etcd.py::test_curl_can_put_and_range",),
    "start `actd` with the same command line": (
        "interop/test_etcd_takeover.py::test_unit_file_of_etcd_continues_with_its_data",
    ),
    "The v2 API of etcd 2": ("interop/test_v2_first_commands.py",),
    "CURVE for ZeroMQ clients": ("unit/gateway/test_curve.py",),
    "listen on loopback addresses only": (
        "unit/protocol/test_cluster_config.py::test_other_addresses_than_loopback_require_tls_or_permission",
    ),
    "Snapshots that `etcdutl snapshot restore` can read": (
        "interop/test_restore.py::test_real_etcd_starts_with_the_snapshot",
    ),
    "for snapshots of actd and etcd": (
        "interop/test_restore.py::test_new_cluster_starts_with_the_snapshot",
        "interop/test_restore.py::test_cluster_starts_with_a_snapshot_of_real_etcd",
    ),
    "Ratios to etcd": ("unit/tools/test_bench_generator.py::test_load_gets_response_for_every_call",),
    "shows them as a site": ("unit/tools/test_site.py::test_site_has_tabs_by_reader_and_pages_for_linked_sources",),
}
"""Words of the README, and their tests: a file below `tests/`, a function in it, or a function with its parameters."""
PROMISED = frozenset(f"tests/{test}" for tests in PROMISES.values() for test in tests)


def names_of(test_id: str) -> tuple[str, str, str]:
    """Return the names that the table can have for a test, which is given by its id in pytest."""
    return test_id, test_id.partition("[")[0], test_id.partition("::")[0]


def is_quick_run(config: pytest.Config) -> bool:
    """Return whether slow tests are left out: with `--quick`, unless the command line selects tests itself."""
    given = config.option
    selects = config.args_source is config.ArgsSource.ARGS or given.keyword or getattr(given, "lf", False)
    return given.quick and not (given.all or selects) and given.markexpr in config.getini("addopts")
