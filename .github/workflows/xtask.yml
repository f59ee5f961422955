# Runs one `cargo xtask` command as root on Debian 12. The runner sets CI, so a warning or a missing tool fails it.
name: xtask

on:
  workflow_call:
    inputs:
      command:
        description: The arguments of cargo xtask
        type: string
        required: true
      micromamba:
        description: Whether to install micromamba. Without it, xtask compiles its Rust tools and skips the test with kube-apiserver.
        type: boolean
        default: true
      output:
        description: A directory to upload as the artifact "output"
        type: string
        default: ""

permissions:
  contents: read

jobs:
  xtask:
    runs-on: ubuntu-24.04
    # Below the six hours after which a hosted runner is stopped.
    timeout-minutes: 350
    container:
      image: rust:1.100-bookworm
      # The tests load BPF programs and create namespaces and cgroups. Controllers cannot be enabled below the root
      # of a private cgroup namespace, which has processes. Shims outlive their parents, so PID 1 must reap them.
      options: --privileged --cgroupns=host --init
      volumes:
        # Loop devices that are created after the container started.
        - /dev:/dev
        # Test nodes mount overlayfs below /tmp, so /tmp cannot be on overlayfs itself.
        - /mnt/tmp:/tmp
        - /usr/local/lib/android:/unused/android
        - /usr/local/.ghcup:/unused/ghcup
        - /usr/share/dotnet:/unused/dotnet
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - name: Free disk space
        if: runner.environment == 'github-hosted'
        run: find /unused -mindepth 2 -delete
      - name: Prepare the container
        run: |
          chmod 1777 /tmp
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      - uses: actions/checkout@v6
        with:
          # The upgrade tests build earlier releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
        if: inputs.micromamba
        with:
          init-shell: none
          generate-run-shell: false
          post-cleanup: none
      - name: cargo xtask ${{ inputs.command }}
        env:
          COMMAND: ${{ inputs.command }}
        shell: bash
        run: |
          read -ra words <<<"$COMMAND"
          cargo xtask "${words[@]}"
      - uses: actions/upload-artifact@v6
        if: inputs.output != ''
        with:
          name: output
          path: ${{ inputs.output }}
          if-no-files-found: error
          retention-days: 7
