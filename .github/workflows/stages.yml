# One job that runs stages of .ci/run. The other workflows call it.
name: Stages

on:
  workflow_call:
    inputs:
      python: { type: string, required: true }
      stages: { type: string, required: true }

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      PYTHON: python
      STAGES: ${{ inputs.stages }}
      # The default Linux build of PyTorch includes gigabytes of CUDA libraries.
      TORCH_INDEX: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ inputs.python }}
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Allow the user namespaces that link emulation needs
        run: sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - name: Start a Kubernetes cluster
        if: inputs.stages == 'cluster'
        run: |
          kind create cluster --wait 5m
          echo "KUBERNETES_LOAD=kind load docker-image" >> "$GITHUB_ENV"
          echo "KUBECONFIG=$HOME/.kube/config" >> "$GITHUB_ENV"
      # The stages install their system packages and capture packets, which requires root.
      - name: Run the stages
        run: |
          read -ra stages <<< "$STAGES"
          sudo --preserve-env --set-home env "PATH=$PATH" .ci/run "${stages[@]}"
      - name: Run the demo
        if: inputs.stages == 'test'
        run: sudo --preserve-env --set-home env "PATH=$PATH" make demo
