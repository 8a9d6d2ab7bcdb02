# shellcheck shell=bash
# An emulated EC2 on loopback, whose instances run their user data on this machine (cloud.py). Source it after scripts/lib.sh, as root:
#
#   ec2_install
#   ec2_start /tmp/ec2 26000     # exports dummy credentials, and sets $ec2_config for the provider
#   ec2_api describe_instances '{}'
#   ec2_faults '{"errors": [{"action": "RunInstances", "code": "VcpuLimitExceeded"}]}'
#   ec2_stop

ec2_source=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
ec2_venv=$(realpath -m "${CARGO_TARGET_DIR:-target}/ec2-test")

ec2_install() {
  need_all :python3-boto3 curl:curl jq:jq unshare:util-linux pkill:procps
  need_venv "$ec2_venv" "$ec2_source/requirements.txt"
}

# ec2_api METHOD JSON: a call of boto3.
ec2_api() {
  "$ec2_venv/bin/python" -c 'import boto3, json, sys
client = boto3.client("ec2", region_name="eu-west-1", endpoint_url=sys.argv[1])
json.dump(getattr(client, sys.argv[2])(**json.loads(sys.argv[3])), sys.stdout, default=str)' "$ec2_endpoint" "$@"
}

ec2_faults() { curl --silent --fail --noproxy '*' --header 'Content-Type: application/json' --data "$1" "$ec2_endpoint/faults"; }

# ec2_template NAME [JQ_FIELDS]: a launch template for m5.large.
ec2_template() {
  ec2_api create_launch_template "$(jq --null-input --arg name "$1" --arg image "$ec2_image" \
    "{LaunchTemplateName: \$name, LaunchTemplateData: ({ImageId: \$image, InstanceType: \"m5.large\"} + {${2:-}})}")" > /dev/null
}

ec2_start() {
  local name deadline=$((SECONDS + 120))
  for name in $(compgen -e AWS_ || true); do unset "$name"; done
  export AWS_ACCESS_KEY_ID=tester AWS_SECRET_ACCESS_KEY=not-a-secret AWS_EC2_METADATA_DISABLED=true \
    AWS_CONFIG_FILE=/dev/null AWS_SHARED_CREDENTIALS_FILE=/dev/null no_proxy=127.0.0.1
  ec2_endpoint=http://127.0.0.1:$2
  # shellcheck disable=SC2034
  ec2_config="region=eu-west-1 endpoint=$ec2_endpoint notice_url=$ec2_endpoint/latest/meta-data/spot/instance-action launch_template=hodei"
  mkdir -p "$1"
  : > "$1/errors"
  "$ec2_venv/bin/python" "$ec2_source/cloud.py" "$1" "$2" > "$1/cloud.log" 2>&1 &
  ec2_pid=$!
  until ec2_faults '{}'; do
    ((SECONDS < deadline)) && kill -0 "$ec2_pid" || die "the emulator did not start: $(tail -n 1 "$1/cloud.log")"
    sleep 0.3
  done
  ec2_image=$(ec2_api describe_images '{"Owners": ["amazon"]}' | jq -r 'first(.Images[] | select(.RootDeviceType == "ebs")).ImageId')
  ec2_template hodei
}

ec2_stop() {
  [[ -z ${ec2_pid:-} ]] || { kill "$ec2_pid" && wait "$ec2_pid"; } 2> /dev/null || true
  ec2_pid=
}
