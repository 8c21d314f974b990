# One image for all programs: comlad, comlad-server, comlad-device, comlad-byzantine.
#
#   docker build -f deploy/docker/Dockerfile -t comlad:local .
#
# Of the extra `lab`, it has only rich, for reports, and scikit-learn, for the datasets. EXTRAS=lab
# adds the rest, which studies, trackers and --hosts need. Separate several extras with commas.
#
# EXTRAS=torch adds PyTorch; PIP_EXTRA_INDEX_URL=https://download.pytorch.org/whl/cpu selects its
# small CPU-only build. PACKAGES="monai lightning" adds the packages that a training script imports.
#
# constraints.txt pins the installed packages, except PyTorch and its own dependencies.
#
# The base can be any image with Python 3.14 or newer, venv and pip. pip's settings are build
# arguments, and do not appear in any layer of the final image.
ARG PYTHON_IMAGE=python:3.15-slim

# Extract the requirements first, so that most source changes reuse the cached dependency layer.
FROM ${PYTHON_IMAGE} AS requirements
ARG EXTRAS=""
COPY pyproject.toml /
RUN python3 -c 'import os, tomllib; table = tomllib.load(open("/pyproject.toml", "rb")); \
project = table["project"]; \
build, run = table["build-system"]["requires"], project["dependencies"] + ["rich", "scikit-learn"]; \
open("/build.txt", "w").write("\n".join(build)); \
extras = [project["optional-dependencies"][name] for name in os.environ["EXTRAS"].split(",") if name]; \
open("/run.txt", "w").write("\n".join(sum(extras, run)))'

FROM ${PYTHON_IMAGE} AS build
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_TRUSTED_HOST
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_ROOT_USER_ACTION=ignore
WORKDIR /src
COPY --from=requirements /build.txt /run.txt ./
COPY constraints.txt ./
# Remove tests, headers and extension sources. Precompile the Python files, which a read-only container
# would otherwise compile at every start. Errors are ignored: some of PyTorch's .py files are templates.
# demo.sh shows the lines that start with "==>" as the progress.
RUN echo "==> installing the build tools" \
 && python3 -m venv /opt/build && python3 -m venv --without-pip /opt/comlad \
 && /opt/build/bin/python -m pip install --quiet --upgrade "pip>=25.1" \
 && /opt/build/bin/python -m pip install --quiet -r build.txt \
 && echo "==> installing the dependencies" \
 && /opt/build/bin/python -m pip --python /opt/comlad install --no-compile -r run.txt \
      --constraint constraints.txt \
 && echo "==> compiling the dependencies" \
 && cd /opt/comlad/lib/python3*/site-packages \
 && find . -type d '(' -name tests -o -name test -o -name sample_data ')' -prune -exec rm -rf {} + \
 && find . -type f '(' -name '*.pyi' -o -name '*.pyx' -o -name '*.pxd' -o -name '*.h' \
      -o -name '*.hpp' -o -name '*.c' -o -name '*.a' ')' -delete \
 && { /opt/comlad/bin/python -m compileall -q -j 0 --invalidation-mode unchecked-hash . || true; }
ARG PACKAGES
RUN [ -z "$PACKAGES" ] || /opt/build/bin/python -m pip --python /opt/comlad install $PACKAGES
COPY pyproject.toml ./
COPY README.md LICENSE ./
COPY proto proto
COPY common common
COPY server server
COPY device device
COPY deploy/comlad_deploy deploy/comlad_deploy
COPY cli/comlad_cli cli/comlad_cli
# protoc finds its plug-ins on the PATH.
RUN echo "==> installing comlad" \
 && export PATH="/opt/build/bin:$PATH" \
 && python -m pip wheel --quiet --no-deps --no-build-isolation --wheel-dir /src/wheel . \
 && python -m pip --python /opt/comlad install --quiet --no-compile --no-deps wheel/*.whl \
 && /opt/comlad/bin/python -m compileall -q -j 0 --invalidation-mode unchecked-hash \
      /opt/comlad/lib/python3*/site-packages/comlad*
# COPY keeps the permissions of the clone, which depend on its owner's umask.
COPY deploy/docker/bin /files/bin
COPY deploy/metrics /files/metrics
RUN echo "==> assembling the image" \
 && chmod -R a+rX /files && chmod a+x /files/bin/*

FROM ${PYTHON_IMAGE}
LABEL org.opencontainers.image.title="comlad" \
      org.opencontainers.image.description="A gRPC parameter server for Byzantine-robust, communication-efficient learning." \
      org.opencontainers.image.licenses="Apache-2.0"
RUN useradd --uid 10001 --user-group --no-create-home --home-dir /nonexistent \
      --shell /usr/sbin/nologin comlad \
 && install -d -o comlad -g comlad /results /state
COPY --from=build /opt/comlad /opt/comlad
COPY --from=build /files/bin /usr/local/bin
COPY --from=build /files/metrics /usr/share/comlad/metrics
ENV PATH=/opt/comlad/bin:$PATH PYTHONUNBUFFERED=1 OPENBLAS_NUM_THREADS=1 OMP_NUM_THREADS=1 \
    MPLCONFIGDIR=/tmp/matplotlib
USER 10001:10001
WORKDIR /results
CMD ["comlad", "--help"]
