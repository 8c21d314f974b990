
  device-@device:
    <<: *device
    command: [cluster-device, "@device", "@count"]
    volumes:
      - key-@device:/keys:ro
      - state-@device:/state
      - .:/experiment:ro
      - data-device-@device:/data/device-@device:ro@if_data
