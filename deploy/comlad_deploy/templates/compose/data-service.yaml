
  # Splits a dataset among the devices, unless the files already exist.
  data:
    <<: *comlad
    command: [cluster-data, "@count"]
    user: "0:0"
    network_mode: none
    mem_limit: 512m
    environment:
      SPLIT: ${SPLIT:-breast-cancer}
    volumes:
      - data-@data_owner:/data/@data_owner
