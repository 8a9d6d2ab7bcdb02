/*
 * usage: register DIRECTORY
 * Asks the PMIx server to remove DIRECTORY/file, and all in DIRECTORY/tree but its entry `kept`. Then waits to be killed.
 */
#include <pmix.h>
#include <stdio.h>
#include <unistd.h>

static void load_path(pmix_info_t *info, const char *key, const char *directory, const char *name) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%s", directory, name);
    PMIx_Info_load(info, key, path, PMIX_STRING);
}

int main(int argc, char **argv) {
    pmix_proc_t self;
    if (argc != 2 || PMIx_Init(&self, NULL, 0) != PMIX_SUCCESS) return 1;

    pmix_info_t directives[4] = {0};
    load_path(&directives[0], PMIX_REGISTER_CLEANUP, argv[1], "file");
    load_path(&directives[1], PMIX_REGISTER_CLEANUP_DIR, argv[1], "tree");
    load_path(&directives[2], PMIX_CLEANUP_IGNORE, argv[1], "tree/kept");
    PMIx_Info_load(&directives[3], PMIX_CLEANUP_RECURSIVE, NULL, PMIX_BOOL);

    /* Without targets, the paths last until the end of the step. */
    pmix_info_t *results = NULL;
    size_t result_count = 0;
    pmix_status_t status = PMIx_Job_control(NULL, 0, directives, 4, &results, &result_count);
    printf("registered: %s\n", PMIx_Error_string(status));
    fflush(stdout);
    if (status != PMIX_SUCCESS) return 1;

    for (;;) pause();
}
