# shellcheck shell=bash disable=SC2154
# An emulated Lambda on loopback, whose functions run on this machine (cloud.py). Source it after common/lib.sh.

lambda_source=$repository/cluster-tests/system/providers/lambda
lambda_venv=$target/lambda-test

# The functions run under /usr/bin/python3, so awslambdaric must be built for that.
lambda_install() { PATH=/usr/bin:$PATH need_venv "$lambda_venv" "$lambda_source/requirements.txt"; }

# lambda_api SERVICE METHOD JSON: a call of boto3. A new function gets the provider as its code, as the manual says.
lambda_api() {
  "$lambda_venv/bin/python" -c 'import boto3, io, json, sys, zipfile
endpoint, service, method, parameters = *sys.argv[1:4], json.loads(sys.argv[4])
if method == "create_function":
    with zipfile.ZipFile(code := io.BytesIO(), "w") as archive:
        archive.write("deploy/providers/lambda", "hodei_lambda.py")
    parameters["Code"] = {"ZipFile": code.getvalue()}
getattr(boto3.client(service, region_name="eu-west-1", endpoint_url=endpoint), method)(**parameters)' "$lambda_endpoint" "$@"
}

lambda_faults() { curl --silent --fail --noproxy '*' --header 'Content-Type: application/json' --data "$1" "$lambda_endpoint/faults"; }
# lambda_state JQ_FILTER
lambda_state() { curl --silent --fail --noproxy '*' "$lambda_endpoint/state" | jq --raw-output "$1"; }

# lambda_function NAME TIMEOUT [RETRIES]: without RETRIES, its queue has Lambda's defaults.
lambda_function() {
  lambda_api lambda create_function "$(jq --null-input "{FunctionName: \"$1\", Timeout: $2, MemorySize: 4096, Runtime: \"python3.13\",
    Handler: \"hodei_lambda.handler\", Role: \"arn:aws:iam::123456789012:role/hodei\", Environment: {Variables: {STAGE: \"test\"}}}")"
  [[ -z ${3:-} ]] || lambda_api lambda put_function_event_invoke_config \
    "{\"FunctionName\": \"$1\", \"MaximumRetryAttempts\": $3, \"MaximumEventAgeInSeconds\": 60}"
}

# lambda_start PORT: call it after `isolate`. Exports dummy credentials, and sets $lambda_config, to which `function=` must be added.
lambda_start() {
  unset_variables AWS_
  export AWS_ACCESS_KEY_ID=tester AWS_SECRET_ACCESS_KEY=not-a-secret AWS_EC2_METADATA_DISABLED=true \
    AWS_CONFIG_FILE=/dev/null AWS_SHARED_CREDENTIALS_FILE=/dev/null no_proxy=127.0.0.1
  lambda_endpoint=http://127.0.0.1:$1
  # shellcheck disable=SC2034
  lambda_config="region=eu-west-1 endpoint=$lambda_endpoint"
  # `nobody` may be unable to reach the repository.
  mkdir "$work/sdk" "$work/lambda"
  mount --bind -o ro "$lambda_venv"/lib/python3*/site-packages "$work/sdk"
  printf '#!/bin/sh\nPYTHONPATH=%s exec /usr/bin/python3 -S "$@"\n' "$work/sdk" > "$work/bin/python3"
  chmod +x "$work/bin/python3"
  start cloud "$lambda_venv/bin/python" "$lambda_source/cloud.py" "$work/lambda" "$1" "$work"
  wait_for "the emulator" lambda_faults '{}'
  lambda_api iam create_role '{"RoleName": "hodei", "AssumeRolePolicyDocument": "{}"}'
}
