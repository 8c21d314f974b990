// The C++ half of stand_in.py. It fills or replaces PyTorch's CUDA or MPS backend.
// GPU memory is host memory, and every operation runs PyTorch's CPU kernel on it.
#include <ATen/CPUGeneratorImpl.h>
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/detail/CUDAHooksInterface.h>
#include <ATen/detail/MPSHooksInterface.h>
#include <ATen/native/transformers/attention.h>
#include <c10/core/CPUAllocator.h>
#include <torch/library.h>
#include <unistd.h>

using namespace c10;
using at::Generator;
using at::Tensor;

constexpr int MAX_GPUS = 16;

// stand_in.py reads and writes these variables.
extern "C" {
std::atomic<int64_t> allocated_bytes[MAX_GPUS];
std::atomic<int64_t> peak_bytes[MAX_GPUS];
int visible_count = 0;
int rounds_to_tf32 = 0;
int has_jitter = 0;
int wants_default_generator = 0;
}

namespace {

DeviceType gpu_type;
DispatchKey gpu_key;
thread_local DeviceIndex current_index = 0;

bool is_among(std::string_view name, std::initializer_list<std::string_view> names) {
  return std::find(names.begin(), names.end(), name) != names.end();
}

Device with_index(Device device) {
  return device.has_index() ? device : Device(gpu_type, current_index);
}

// Memory

struct Allocation {
  Storage host;
  DeviceIndex index;
};

void release(void* context) {
  auto allocation = static_cast<Allocation*>(context);
  allocated_bytes[allocation->index] -= allocation->host.nbytes();
  delete allocation;
}

DataPtr adopt(Storage host, Device device) {
  DeviceIndex index = device.index();
  TORCH_CHECK(index < visible_count, "CUDA error: invalid device ordinal");

  int64_t allocated = allocated_bytes[index] += host.nbytes();
  peak_bytes[index] = std::max<int64_t>(peak_bytes[index], allocated);
  return {host.mutable_data(), new Allocation{host, index}, release, device};
}

struct GpuAllocator : Allocator {
  DataPtr allocate(size_t size) override {
    Storage host({}, size, GetCPUAllocator());
    return adopt(host, {gpu_type, current_index});
  }

  void copy_data(void* target, const void* source, size_t size) const override {
    memcpy(target, source, size);
  }
} gpu_allocator;

Tensor relabeled(const Tensor& tensor, DataPtr data, Allocator* allocator, DispatchKey key) {
  Storage storage({}, tensor.storage().nbytes(), std::move(data), allocator, /*resizable=*/true);
  auto impl = make_intrusive<TensorImpl>(std::move(storage), DispatchKeySet(key), tensor.dtype());
  impl->set_sizes_and_strides(tensor.sizes(), tensor.strides(), tensor.storage_offset());
  return Tensor(std::move(impl));
}

// A CPU tensor that borrows the memory of a GPU tensor.
Tensor as_host(const Tensor& tensor) {
  DataPtr data(tensor.storage().mutable_data(), kCPU);
  return relabeled(tensor, std::move(data), GetCPUAllocator(), DispatchKey::CPU);
}

// A GPU tensor that takes over the memory of a CPU tensor.
Tensor as_gpu(const Tensor& tensor, Device device) {
  TORCH_CHECK_TYPE(gpu_type != kMPS || tensor.scalar_type() != kDouble, "MPS has no float64");

  bool is_borrowed = !tensor.storage().data_ptr().get_context();
  Tensor owner = is_borrowed ? tensor.clone() : tensor;
  return relabeled(owner, adopt(owner.storage(), device), &gpu_allocator, gpu_key);
}

// Random numbers

// It inverts its seed, because a real GPU also draws different numbers than the CPU.
struct GpuGenerator : GeneratorImpl {
  Generator host = at::detail::createCPUGenerator();

  GpuGenerator(DeviceIndex index) : GeneratorImpl({gpu_type, index}, DispatchKeySet(gpu_key)) {
    host.seed();
  }

  void set_current_seed(uint64_t seed) override { host.set_current_seed(~seed); }
  uint64_t current_seed() const override { return ~host.current_seed(); }
  uint64_t seed() override { return ~host.seed(); }
  void set_offset(uint64_t) override {}
  uint64_t get_offset() const override { return 0; }

  void set_state(const TensorImpl& state) override {
    host.unsafeGetGeneratorImpl()->set_state(state);
  }

  intrusive_ptr<TensorImpl> get_state() const override {
    return host.unsafeGetGeneratorImpl()->get_state();
  }

  GpuGenerator* clone_impl() const override {
    auto copy = new GpuGenerator(device().index());
    copy->host = host.clone();
    return copy;
  }
};

std::vector<Generator> default_generators;

// The CPU generator behind an operation's optional `generator` argument.
Generator host_generator(const IValue& argument, Device device) {
  Generator chosen = default_generators[device.index()];
  if (!argument.isNone()) {
    chosen = argument.toGenerator();
  }
  TORCH_CHECK(chosen.device().type() == gpu_type, "Expected a generator on ", device);
  return chosen.get<GpuGenerator>()->host;
}

// Noise

// Round to the ten mantissa bits of TF32.
Tensor rounded_to_tf32(const Tensor& tensor) {
  if (tensor.scalar_type() != kFloat || tensor.dim() < 2) {
    return tensor;
  }
  Tensor bits = tensor.view(kInt).add(0x1000);
  return bits.bitwise_and_(~0x1fff).view(kFloat);
}

Tensor with_random_last_bit(const Tensor& tensor) {
  static Generator generator = at::detail::createCPUGenerator(getpid());
  if (tensor.scalar_type() != kFloat) {
    return tensor;
  }
  Tensor factors = tensor.clone().uniform_(1 - 2e-7, 1 + 2e-7, generator);
  return tensor.mul(factors);
}

// Operations

IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& function) {
  if (value.isTensor()) {
    return value.toTensor().defined() ? function(value.toTensor()) : value;
  }
  if (!value.isTensorList() && !value.isOptionalTensorList()) {
    return value;
  }

  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) {
    list.set(i, map_tensors(list.get(i), function));
  }
  return list;
}

// One call of an operation, whose arguments are on top of the stack.
class Call {
 public:
  Call(const OperatorHandle& op, std::string name, torch::jit::Stack& stack)
      : op(op), name(name), stack(stack), first(stack.size() - op.schema().arguments().size()) {}

  void run() {
    for (size_t i = 0; i < op.schema().arguments().size(); i++) {
      move_argument_to_host(i);
    }
    if (!device) {
      device = Device(gpu_type, current_index);
    }

    if (name == "native_dropout") {
      run_dropout();
    } else {
      adapt_arguments();
      op.callBoxed(&stack);
    }
    move_results_to_gpu();
  }

 private:
  const OperatorHandle& op;
  std::string name;
  torch::jit::Stack& stack;
  size_t first;
  std::optional<Device> device;
  // Each tensor that the operation writes, and its alias on the host.
  std::vector<std::pair<Tensor, Tensor>> written;

  IValue& argument(size_t i) { return stack[first + i]; }

  void move_argument_to_host(size_t i) {
    if (argument(i).isDevice()) {
      device = with_index(argument(i).toDevice());
      argument(i) = Device(kCPU);
    }

    const auto& declared = op.schema().arguments()[i];
    bool is_written = declared.alias_info() && declared.alias_info()->isWrite();
    bool is_index = argument(i).isOptionalTensorList();
    bool may_mix = is_among(name, {"copy_", "repeat_interleave"});
    bool is_convolution = is_among(name, {"convolution", "convolution_backward"});

    argument(i) = map_tensors(argument(i), [&](const Tensor& tensor) {
      bool is_scalar = (!tensor.dim() || !tensor.numel()) && !is_written;
      bool fits = tensor.is_cpu() ? is_scalar || is_index : !device || device == tensor.device();
      TORCH_CHECK(fits || may_mix, "Expected all tensors to be on the same device, but '",
                  declared.name(), "' of ", name, " is on ", tensor.device());

      Tensor host = tensor;
      if (!tensor.is_cpu()) {
        device = tensor.device();
        host = as_host(tensor);
      }
      if (is_written) {
        written.emplace_back(tensor, host);
        return host;
      }
      return rounds_to_tf32 && is_convolution ? rounded_to_tf32(host) : host;
    });
  }

  void adapt_arguments() {
    if (auto i = op.schema().argumentIndexWithName("generator")) {
      argument(*i) = host_generator(argument(*i), *device);
    }

    // Only the CUDA kernels of softmax can widen 16-bit inputs.
    if (is_among(name, {"_softmax", "_log_softmax"}) && argument(2).toBool()) {
      argument(0) = argument(0).toTensor().to(kFloat);
      argument(2) = false;
    }
    if (is_among(name, {"_softmax_backward_data", "_log_softmax_backward_data"})) {
      argument(3) = argument(0).toTensor().scalar_type();
    }
  }

  // The CPU kernel has no argument for a generator.
  void run_dropout() {
    Tensor input = argument(0).toTensor();
    double kept = 1 - argument(1).toDouble();
    Tensor mask = input.clone().bernoulli_(kept, host_generator(IValue(), *device));
    Tensor output = input.mul(mask).div_(kept);

    stack.resize(first);
    torch::jit::push(stack, output, mask.to(kBool));
  }

  void move_results_to_gpu() {
    for (auto& [tensor, host] : written) {
      bool is_resized = host.sizes() != tensor.sizes() || host.data_ptr() != tensor.data_ptr();
      if (is_resized && !tensor.is_cpu()) {
        tensor.set_(as_gpu(host, *device));
      }
    }

    bool varies = has_jitter && name == "convolution_backward";
    for (size_t i = first; i < stack.size(); i++) {
      stack[i] = map_tensors(stack[i], [&](const Tensor& result) {
        for (auto& [tensor, host] : written) {
          if (host.is_same(result)) {
            return tensor;
          }
        }
        return as_gpu(varies ? with_random_last_bit(result) : result, *device);
      });
    }
  }
};

void run_operation(const OperatorHandle& op, torch::jit::Stack* stack) {
  std::string name = op.schema().name().substr(strlen("aten::"));
  // The CPU kernels of these operations never touch the data, so they accept GPU tensors.
  if (is_among(name, {"as_strided", "view", "_reshape_alias", "unfold", "view_as_real",
                      "view_as_complex", "set_", "resize_", "is_set_to"})) {
    op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
    return;
  }

  at::AutoDispatchBelowADInplaceOrView below_autograd;
  impl::ExcludeDispatchKeyGuard without_autocast(autocast_dispatch_keyset);
  Call(op, name, *stack).run();
}

// Registration

struct Guard : impl::DeviceGuardImplInterface {
  DeviceType type() const override { return gpu_type; }
  DeviceIndex deviceCount() const noexcept override { return visible_count; }
  Device getDevice() const override { return {gpu_type, current_index}; }
  void setDevice(Device device) const override { uncheckedSetDevice(device); }

  void uncheckedSetDevice(Device device) const noexcept override {
    current_index = with_index(device).index();
  }

  Device exchangeDevice(Device device) const override {
    Device previous = getDevice();
    setDevice(device);
    return previous;
  }

  Stream getStream(Device device) const override { return Stream(Stream::DEFAULT, device); }
  Stream getDefaultStream(Device device) const override { return getStream(device); }
  Stream exchangeStream(Stream stream) const override { return stream; }
  void record(void**, const Stream&, DeviceIndex, EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
  void synchronizeStream(const Stream&) const override {}
  void synchronizeDevice(DeviceIndex) const override {}
};

template <class Base>
struct Hooks : Base {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return visible_count > 0; }
  bool hasCUDA() const { return isAvailable(); }
  bool hasMPS() const { return isAvailable(); }
  bool isOnMacOSorNewer(unsigned, unsigned) const { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  DeviceIndex deviceCount() const override { return visible_count; }
  DeviceIndex getCurrentDevice() const override { return current_index; }
  Device getDeviceFromPtr(void*) const override { return {gpu_type, current_index}; }
  Allocator* getPinnedMemoryAllocator() const override { return GetCPUAllocator(); }

  const Generator& getDefaultGenerator(DeviceIndex index) const override {
    return default_generators[index < 0 ? current_index : index];
  }

  // A CPU build has no other way to pass a default generator to Python.
  Generator getNewGenerator(DeviceIndex index) const override {
    if (wants_default_generator) {
      return getDefaultGenerator(index);
    }
    return at::make_generator<GpuGenerator>(index);
  }
};

void register_hooks() {
  if (gpu_type == kMPS) {
    auto create = [](auto...) { return std::make_unique<Hooks<at::MPSHooksInterface>>(); };
    at::MPSHooksRegistry()->Register("MPSHooks", create);
    // PyTorch refuses two kinds of GPU, so hide the CUDA of a CUDA build.
    auto no_cuda = [](auto...) { return std::make_unique<at::CUDAHooksInterface>(); };
    at::CUDAHooksRegistry()->Register("CUDAHooks", no_cuda, REGISTRY_PREFERRED);
  } else {
    auto create = [](auto...) { return std::make_unique<Hooks<at::CUDAHooksInterface>>(); };
    at::CUDAHooksRegistry()->Register("CUDAHooks", create, REGISTRY_PREFERRED);
  }
}

struct IgnoreWarnings : WarningHandler {
  void process(const Warning&) override {}
};

void register_operations() {
  IgnoreWarnings handler;  // PyTorch warns if a kernel is replaced
  WarningUtils::WarningHandlerGuard guard(&handler);

  auto library = new torch::Library(torch::Library::IMPL, "aten", gpu_key, __FILE__, __LINE__);
  for (const auto& name : Dispatcher::singleton().getAllOpNames()) {
    auto op = Dispatcher::singleton().findSchema(name);
    if (!op || !name.name.starts_with("aten::")) {
      continue;
    }

    // These operations have one kernel for all backends, which would call the real library.
    bool is_generic =
        is_among(name.name, {"aten::copy_", "aten::convolution", "aten::convolution_backward"});
    bool has_real_kernel = op->hasKernelForDispatchKey(gpu_key);
    if (is_generic || has_real_kernel || op->hasKernelForDispatchKey(DispatchKey::CPU)) {
      auto kernel = torch::CppFunction::makeFromBoxedFunction<&run_operation>();
      library->impl(toString(name).c_str(), std::move(kernel));
    }
  }
}

}  // namespace

// Select a GPU, unless the index is negative. Return the index of the previous GPU.
extern "C" int exchange_device(int index) {
  return Guard().exchangeDevice(Device(gpu_type, index)).index();
}

extern "C" void install(int is_mps, int count) {
  gpu_type = is_mps ? kMPS : kCUDA;
  gpu_key = is_mps ? DispatchKey::MPS : DispatchKey::CUDA;
  visible_count = count;
  for (int index = 0; index < count; index++) {
    default_generators.push_back(at::make_generator<GpuGenerator>(index));
  }

  register_hooks();
  impl::DeviceGuardImplRegistrar(gpu_type, new Guard);
  SetAllocator(gpu_type, &gpu_allocator);
  register_operations();
  // A CUDA build would ask the real hardware for an attention kernel. This selects the plain one.
  at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(nullptr);
}
