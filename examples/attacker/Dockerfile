# An attacker image for the Compose cluster: the filter flip.c on top of the comlad image.
#
#   make cluster-demo                                 builds comlad:local
#   docker build -t my-attacker examples/attacker
#   make cluster-demo ATTACKER_IMAGE=my-attacker
ARG COMLAD_IMAGE=comlad:local

FROM ${COMLAD_IMAGE} AS build
USER root
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev
COPY flip.c .
RUN gcc -O2 -o /flip flip.c

# comlad-byzantine connects to the server, and passes each update through the filter.
FROM ${COMLAD_IMAGE}
COPY --from=build /flip /usr/local/bin/flip
# Without this label, the command must be a whole device that speaks the protocol.
LABEL comlad.attack=filter
CMD ["flip"]
